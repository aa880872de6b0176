// A minimal virtual DOM. Unchanged nodes stay in the document, so nothing flickers, and focus, selection
// and open <details> survive an update.
//
// All text becomes text nodes. Nothing here can turn a value into HTML.

const SVG = "http://www.w3.org/2000/svg";

let renderPage = null;
let isScheduled = false;

// Set the function that renders the whole page.
export function onRedraw(render) {
  renderPage = render;
}

// Render the page again before the next frame.
export function redraw() {
  if (isScheduled) return;
  isScheduled = true;
  requestAnimationFrame(() => {
    isScheduled = false;
    renderPage?.();
  });
}

// Describe an element: h("p.note", { title: "..." }, "Text", h("b", "more text"))
//
// Children may be nested lists; null and false are omitted. Attributes are set when they change.
// Event listeners are functions, and `style` is an object. An element with a `key` keeps its identity
// when its siblings change.
export function h(name, ...parts) {
  const [tag, ...classes] = name.split(".");
  const given = isAttributes(parts[0]) ? parts.shift() : {};
  const attributes = classes.length ? { class: classes.join(" "), ...given } : given;
  return { tag, attributes, children: flat(parts) };
}

function isAttributes(part) {
  return part?.constructor === Object && part.tag === undefined;
}

// Update the children of an element to match the descriptions.
export function draw(parent, ...children) {
  update(parent, flat(children));
}

function flat(children) {
  return children.flat(Infinity).filter((child) => child !== false && child !== null && child !== undefined);
}

function update(parent, wanted) {
  const keys = new Set(wanted.map(keyOf));
  const kept = new Map();
  for (const node of [...parent.childNodes]) {
    const key = keyOf(node.drawn);
    if (key === undefined) continue;
    if (keys.has(key)) kept.set(key, node);
    else node.remove();
  }
  let at = parent.firstChild;
  for (const child of wanted) {
    const key = keyOf(child);
    let node = key === undefined ? at : kept.get(key);
    if (!node || !fits(node, child)) node = create(parent, child);
    if (node === at) at = at.nextSibling;
    else parent.insertBefore(node, at);
    fill(node, child);
  }
  while (at) {
    const next = at.nextSibling;
    at.remove();
    at = next;
  }
}

function keyOf(child) {
  return child?.attributes?.key;
}

function fits(node, child) {
  if (!child.tag) return node.nodeType === Node.TEXT_NODE;
  return node.drawn?.tag === child.tag && keyOf(node.drawn) === keyOf(child);
}

function create(parent, child) {
  if (!child.tag) return document.createTextNode("");
  const namespace = child.tag === "svg" ? SVG : parent.namespaceURI;
  return document.createElementNS(namespace, child.tag);
}

function fill(node, child) {
  if (!child.tag) {
    if (node.data !== String(child)) node.data = child;
    return;
  }
  if (node.drawn === child) return;
  const before = node.drawn?.attributes ?? {};
  for (const name of Object.keys({ ...before, ...child.attributes })) {
    const value = child.attributes[name];
    if (name !== "key" && before[name] !== value) set(node, name, value);
  }
  node.drawn = child;
  update(node, child.children);
}

function set(node, name, value) {
  if (name.startsWith("on") || name === "selected") {
    node[name] = value ?? null;
  } else if (name === "style") {
    for (const [property, text] of Object.entries(value ?? {})) node.style.setProperty(property, text);
  } else if (value === undefined || value === null || value === false) {
    node.removeAttribute(name);
  } else {
    node.setAttribute(name, value === true ? "" : value);
  }
}
