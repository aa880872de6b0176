// Returns a description of each text on the page that overlaps another, is clipped, leaves its box,
// or has a line break between a number and its unit.
() => {
  const TOLERANCE_PX = 1.5;
  const LEADING = 0.2; // of a text's height, above and below its letters
  const QUANTITY = /\d\s(ms|s|min|h|d|B|[KMGTP]iB)\b/g;
  const problems = new Set();

  function* ancestors(element) {
    for (let at = element; at !== document.body; at = at.parentElement) {
      const style = getComputedStyle(at);
      if (style.display !== "inline") yield [at, style];
    }
  }

  function rectanglesOf(node, start = 0, end = node.length) {
    const range = new Range();
    range.setStart(node, start);
    range.setEnd(node, end);
    return [...range.getClientRects()].filter(({ width }) => width > 0);
  }

  function intersection(a, b) {
    const [left, right] = [Math.max(a.left, b.left), Math.min(a.right, b.right)];
    const [top, bottom] = [Math.max(a.top, b.top), Math.min(a.bottom, b.bottom)];
    return { left, right, top, bottom };
  }

  function isEmpty({ left, right, top, bottom }) {
    return Math.min(right - left, bottom - top) <= TOLERANCE_PX;
  }

  function contains(box, { left, right, top, bottom }) {
    return Math.max(box.left - left, right - box.right, box.top - top, bottom - box.bottom) <= TOLERANCE_PX;
  }

  // Whether an element floats above the page, and so may cover its text.
  function isLayer([element, style]) {
    return ["fixed", "sticky"].includes(style.position) || element.matches(":popover-open");
  }

  function isShown(element) {
    const isForScreenReaders = [...ancestors(element)].some(([, style]) => style.clipPath === "inset(50%)");
    return element.checkVisibility({ visibilityProperty: true }) && !isForScreenReaders && !element.closest(".skip");
  }

  // Return the visible part of a line of text.
  function checkLine(element, label, { left, right, top, bottom, height }) {
    let line = { left, right, top: top + LEADING * height, bottom: bottom - LEADING * height };
    for (const [ancestor, style] of ancestors(element)) {
      const box = ancestor.getBoundingClientRect();
      const isPainted = style.backgroundColor !== "rgba(0, 0, 0, 0)" || style.borderLeftWidth !== "0px";
      if (/auto|scroll/.test(style.overflow) || style.textOverflow === "ellipsis") {
        line = intersection(line, box);
        if (isEmpty(line)) return null;
      } else if (!contains(box, line)) {
        if (style.overflow !== "visible") problems.add(`${label} is clipped`);
        else if (isPainted) problems.add(`${label} leaves its box`);
      }
      if (isLayer([ancestor, style])) break;
    }
    if (line.left + scrollX < 0 || line.right + scrollX > innerWidth) problems.add(`${label} leaves the screen`);
    return line;
  }

  const lines = [];
  const texts = document.createTreeWalker(document.querySelector(":modal") ?? document.body, NodeFilter.SHOW_TEXT);
  while (texts.nextNode()) {
    const node = texts.currentNode;
    const element = node.parentElement;
    if (!node.data.trim() || !isShown(element)) continue;
    const label = JSON.stringify(node.data.slice(0, 60));
    const layer = [...ancestors(element)].find(isLayer)?.[0];
    for (const rectangle of rectanglesOf(node)) {
      const line = checkLine(element, label, rectangle);
      if (line) lines.push({ ...line, node, label, layer });
    }
    for (const { 0: quantity, index } of element.closest("code") ? [] : node.data.matchAll(QUANTITY)) {
      const tops = rectanglesOf(node, index, index + quantity.length).map(({ top }) => top);
      if (new Set(tops).size > 1) problems.add(`${label} wraps before a unit`);
    }
  }
  for (const [index, a] of lines.entries()) {
    for (const b of lines.slice(index + 1)) {
      if (a.node !== b.node && a.layer === b.layer && !isEmpty(intersection(a, b))) problems.add(`${a.label} overlaps ${b.label}`);
    }
  }
  return [...problems];
}
