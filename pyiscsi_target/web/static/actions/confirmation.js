// The brief message that confirms a plain success. It does not take the focus, and soon disappears.
// A result with a warning, a secret or a next step stays in the dialog instead.

import { draw, h } from "../dom.js";
import { sentence } from "../format.js";
import { shorten } from "../names.js";
import { icon, withCode } from "../widgets.js";

const VISIBLE_MS = 8000;
const MAX_LINES = 3;

// Screen readers announce a live region only if it existed before its content.
const region = document.createElement("div");
region.setAttribute("aria-live", "polite");
document.body.append(region);

let timer = 0;

// `onDetails` shows the complete result.
export function showConfirmation(lines, onDetails) {
  clearConfirmation();
  draw(region, h("div.card.confirmation",
    icon("check"),
    h("div",
      lines.slice(0, MAX_LINES).map((line) => h("p", withCode(shorten(sentence(line))))),
      lines.length > MAX_LINES && h("p.soft", `${lines.length - MAX_LINES} more`)),
    h("button", { onclick: onDetails }, "Details"),
    h("button", { onclick: clearConfirmation, "aria-label": "Close" }, "×")));
  timer = setTimeout(hideUnlessInUse, VISIBLE_MS);
}

export function clearConfirmation() {
  clearTimeout(timer);
  if (region.contains(document.activeElement)) document.querySelector("h1")?.focus({ preventScroll: true });
  draw(region);
}

function hideUnlessInUse() {
  if (document.hidden || region.matches(":hover, :focus-within")) timer = setTimeout(hideUnlessInUse, VISIBLE_MS);
  else region.firstChild.hidden = true;
}
