// The progress and the result of an operation, for its dialog and for the list of operations.

import { h } from "../dom.js";
import { bytes, capitalized, sentence } from "../format.js";
import { withCode } from "../widgets.js";

export function isActive({ state }) {
  return state === "running" || state === "cancelling";
}

// A step without a total has an indeterminate bar.
export function drawProgress({ action, state, progress }) {
  const { step = "working", done_bytes: done, total_bytes: total } = progress ?? {};
  const text = state === "cancelling" ? "Cancelling" : capitalized(step);
  return h("div.progress", { key: "progress" },
    h("progress", { "aria-label": text, max: 100, value: total > 0 && (100 * done) / total }),
    h("p.soft", total > 0 ? `${text}: ${bytes(done)} of ${bytes(total)} (${Math.floor((100 * done) / total)}%)` : `${text}…`),
    action === "restore-disk" && step === "restoring" && h("p", "If you cancel now, the disks stay offline until you restore them again."));
}

export function drawMessages({ warnings, output, errors }) {
  const paragraph = (text) => h("p", withCode(sentence(text)));
  return h("div.messages", { key: "messages", role: "status" },
    errors.map(paragraph),
    warnings.length > 0 && h("div.caution", warnings.map(paragraph)),
    output.length > 0 && h("div.soft", output.map(paragraph)));
}
