// The building blocks that all views share.

import { h } from "./dom.js";
import { bytes } from "./format.js";
import { nameOf } from "./names.js";
import { href } from "./router.js";
import { withWholeQuantities, wrappable } from "./wrapping.js";

// Outlines on a 24 x 24 grid.
const ICONS = {
  overview: "M4 4h7v9H4zM15 4h5v5h-5zM15 13h5v7h-5zM4 17h7v3H4z",
  targets: "M12 3a9 9 0 1 0 0 18 9 9 0 0 0 0-18zM12 8a4 4 0 1 0 0 8 4 4 0 0 0 0-8zM12 12h.01",
  disks: "M4 6c0-4 16-4 16 0s-16 4-16 0zM4 6v12c0 4 16 4 16 0V6M4 12c0 4 16 4 16 0",
  initiators: "M4 4h16v7H4zM4 13h16v7H4zM7.5 7.5h.01M7.5 16.5h.01",
  backups: "M3 4h18v5H3zM5 9v11h14V9M10 13h4",
  events: "M9 6h11M9 12h11M9 18h11M4.5 6h.01M4.5 12h.01M4.5 18h.01",
  settings: "M4 7h9M19 7h1M4 17h1M11 17h9M16 4a3 3 0 1 0 0 6 3 3 0 0 0 0-6zM8 14a3 3 0 1 0 0 6 3 3 0 0 0 0-6z",
  alert: "M12 4 2.5 20h19zM12 10v4M12 17h.01",
  critical: "M8.3 3h7.4L21 8.3v7.4L15.7 21H8.3L3 15.7V8.3zM9 9l6 6M15 9l-6 6",
  check: "m5 12.5 4.5 4.5L19 7.5",
  moon: "M20 14.5A8.5 8.5 0 0 1 9.5 4 8.5 8.5 0 1 0 20 14.5z",
};

export function icon(name) {
  return h("svg.icon", { viewBox: "0 0 24 24", "aria-hidden": "true" }, h("path", { d: ICONS[name] }));
}

// The heading of a view. `parent`: the view that lists this object, as [id, title].
export function viewTitle(title, { parent, badges, subtitle, actions } = {}) {
  return h("div.title", { key: "title" },
    h("div",
      parent && h("a.parent", { href: href(parent[0]) }, parent[1]),
      h("div.heading", h("h1", { tabindex: -1 }, wrappable(title)), badges),
      subtitle && h("p.soft", subtitle)),
    h("div.tools", actions));
}

// A titled section. `tools` are shown next to the title.
export function panel(title, tools, ...content) {
  return h("section.card", { key: title, "aria-label": title },
    h("div.head", h("h2", wrappable(title)), h("div.tools", tools)), content);
}

// `tone`: "good", "bad", "warn", "info", or "" for neutral.
export function badge(tone, text) {
  return h("span", { class: `badge ${tone}` }, text);
}

// A list of [label, value] pairs. Pairs without a value are omitted.
export function facts(...pairs) {
  return h("dl.facts", pairs.filter((pair) => pair && pair[1]).map(([label, value]) =>
    h("div", { key: label }, h("dt", label), h("dd", wrappable(value)))));
}

export function emptyState(iconName, title, text, actions) {
  return h("div.card.empty", { key: "empty" }, icon(iconName), h("h2", title), h("p.soft", text), h("div.tools", actions));
}

export function notFound(parent, kind, name) {
  return [
    viewTitle(nameOf(name), { parent }),
    emptyState(parent[0], "Not found", `This server has no ${kind} "${name}".`,
      h("a.button", { href: href(parent[0]) }, `Show all ${kind}s`)),
  ];
}

export function link(view, name) {
  return h("a", { href: href(view, name), title: name }, wrappable(view === "disks" ? name : nameOf(name)));
}

// Links to the first `limit` objects, separated by commas.
export function links(view, names, limit = 3) {
  const all = view === "disks" ? [...names] : [...names].sort();
  if (!all.length) return none();
  return [
    all.slice(0, limit).map((name, index) => [index > 0 && ", ", link(view, name)]),
    all.length > limit && h("span.soft", ` and ${all.length - limit} more`),
  ];
}

// Show the parts of a message that are in backticks as code.
export function withCode(text) {
  return text.split("`").map((part, index) => (index % 2 ? h("code", part) : withWholeQuantities(part)));
}

export function none(text = "–") {
  return h("span.soft", text);
}

// A disk's size, and how much of it is allocated on the server.
export function capacity({ allocated_bytes: used, size_bytes: size }) {
  if (used === null || !size) return bytes(size);
  return h("div.capacity",
    h("span", h("span.whole", bytes(used)), " ", h("span.whole", `of ${bytes(size)}`)),
    h("span.meter", { "aria-hidden": "true" }, h("span", { style: { width: `${Math.min(100, (100 * used) / size)}%` } })));
}

const FEW = 5; // entries of a list that are shown initially

// A list whose entries after the first few are collapsed. The first `required` ones never are.
export function firstFew(tag, entries, required = 0) {
  const few = Math.max(FEW, required);
  return [
    entries.length > 0 && h(tag, entries.slice(0, few)),
    entries.length > few && h("details", h("summary", `${entries.length - few} more`), h(tag, entries.slice(few))),
  ];
}
