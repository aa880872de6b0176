// Lets long names and paths wrap between their parts, instead of within a word, and keeps numbers with their units.

import { h } from "./dom.js";

// A separator that precedes a letter (so not within an address, a time or a size), or the start of a
// word that is too long for a table column on a phone.
const BREAKS = /[._:/\\](?=[a-z])|[a-z\d]{16}(?=[a-z\d]{4})/gi;
const LONG_NAME = /(\S{13,})/; // shorter ones stay in one piece
const QUANTITY = /((?<![\w.-])\d[\d.,]* (?:ms|s|min|h|d|B|[KMGTP]iB)\b(?:\/s)?)/;
const CONTROLS = new Set(["button", "select", "svg"]);

// Return a text, an element or a list of those, with line break opportunities.
export function wrappable(content) {
  if (Array.isArray(content)) return content.flatMap(wrappable);
  if (typeof content === "string") {
    return content.split(LONG_NAME).flatMap((part, index) => (index % 2 ? withBreaks(part) : withWholeQuantities(part))).filter(Boolean);
  }
  if (!content?.tag || CONTROLS.has(content.tag)) return content;
  return { ...content, children: wrappable(content.children) };
}

// For texts from the server. A no-break space would alter a name or a command that the user copies.
export function withWholeQuantities(text) {
  return text.split(QUANTITY).map((part, index) => (index % 2 ? h("span.whole", part) : part));
}

function withBreaks(text) {
  const parts = [];
  let start = 0;
  for (const match of text.matchAll(BREAKS)) {
    const end = match.index + match[0].length;
    parts.push(text.slice(start, end), h("wbr"));
    start = end;
  }
  return [...parts, text.slice(start)];
}
