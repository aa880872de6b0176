// A table with sorting, search and pages, which stays fast and short with hundreds of rows.

import { h, redraw } from "./dom.js";
import { compareNames } from "./model.js";
import { wrappable } from "./wrapping.js";

const PAGE_ROWS = 25;
const SEARCH_FROM = 9; // rows; shorter tables have no search box
const RESORT_MS = 5000; // rows keep their order this long, so that they can be read while values change

const states = new Map(); // by table ID

// Render `rows`. `id` identifies the table's sort order, search text and page.
//
// Each column has a `title` and a `cell` function. Optional: `sort` returns the value to sort by (text
// ascending, numbers descending), and `style` has CSS classes. Narrow screens hide the columns with
// "wide" or "wider".
//
// `key` returns a row's identity, and `search` the texts that the search box matches.
export function table(id, columns, rows, { key = (row) => row.name, search, searchLabel, empty, pageRows = PAGE_ROWS } = {}) {
  if (!states.has(id)) states.set(id, { sortedBy: null, order: new Map(), sortedAt: 0, query: "", page: 0 });
  const state = states.get(id);
  state.hasSearch ||= Boolean(search) && rows.length >= SEARCH_FROM; // the box stays if a filter leaves fewer rows
  if (!rows.length && !state.hasSearch) return h("p.soft", empty);
  const query = state.query.trim().toLowerCase();
  const found = sorted(state, columns, rows, key).filter((row) => !query || hasAllWords(search(row), query));
  state.page = Math.max(0, Math.min(state.page, Math.ceil(found.length / pageRows) - 1));
  const first = state.page * pageRows;
  return h("div.table", { key: id },
    state.hasSearch && searchBox(state, searchLabel, query && `${found.length} of ${rows.length} match`),
    !rows.length && h("p.soft", empty),
    found.length > 0 && h("table", { key: "rows" },
      h("thead", h("tr", columns.map((column) => heading(state, column)))),
      h("tbody", found.slice(first, first + pageRows).map((row) => h("tr", { key: key(row) },
        columns.map(({ cell, style }, index) => (index ? h("td", { class: style }, wrappable(cell(row)))
          : h("th", { scope: "row", class: style }, wrappable(cell(row))))))))),
    found.length > pageRows && pager(state, first, pageRows, found.length));
}

function hasAllWords(texts, query) {
  const all = texts.join(" ").toLowerCase();
  return query.split(/\s+/).every((word) => all.includes(word));
}

function searchBox(state, label, result) {
  const oninput = ({ target }) => {
    Object.assign(state, { query: target.value, page: 0 });
    redraw();
  };
  return h("div.search", { key: "search" },
    h("input", { type: "search", oninput, value: state.query, placeholder: label, "aria-label": label }),
    h("span.soft", { role: "status" }, result));
}

function heading(state, { title, style, sort, isTitleHidden }) {
  if (!sort) return h("th", { scope: "col", class: style }, isTitleHidden ? h("span.unseen", title) : title);
  const isSorted = state.sortedBy === title;
  const onclick = () => {
    Object.assign(state, { sortedBy: isSorted ? null : title, sortedAt: -Infinity, page: 0 });
    redraw();
  };
  return h("th", { scope: "col", class: style, "aria-sort": isSorted ? state.direction : "none" },
    h("button", { onclick }, title));
}

function sorted(state, columns, rows, key) {
  const value = columns.find(({ title }) => title === state.sortedBy)?.sort;
  if (!value || !rows.length) return rows;
  if (performance.now() - state.sortedAt > RESORT_MS) {
    const pairs = rows.map((row) => [key(row), value(row)]);
    const isText = typeof pairs[0][1] === "string";
    pairs.sort(([, a], [, b]) => (isText ? compareNames(a, b) : b - a));
    state.order = new Map(pairs.map(([name], position) => [name, position]));
    state.direction = isText ? "ascending" : "descending";
    state.sortedAt = performance.now();
  }
  const position = (row) => state.order.get(key(row)) ?? rows.length; // new rows go last
  return rows.toSorted((a, b) => position(a) - position(b));
}

// The buttons use aria-disabled, because a disabled button would lose the keyboard focus.
function pager(state, first, pageRows, total) {
  const step = (text, by, isEnabled) => h("button", {
    "aria-disabled": String(!isEnabled),
    onclick: () => { state.page += by; redraw(); },
  }, text);
  const last = Math.min(first + pageRows, total);
  return h("div.pager", { key: "pager" },
    h("span.soft", `${first + 1}–${last} of ${total}`), step("Previous", -1, first > 0), step("Next", 1, last < total));
}
