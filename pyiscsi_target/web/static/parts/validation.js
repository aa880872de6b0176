// The validator's report, as `pyiscsi-target validate --json` prints it.

import { h } from "../dom.js";
import { count, sentence } from "../format.js";
import { badge } from "../widgets.js";
import { wrappable } from "../wrapping.js";

const VERDICTS = { pass: ["good", "Passed"], fail: ["bad", "Failed"], warn: ["warn", "Warning"], skip: ["", "Skipped"] };
const CONCLUSIONS = { ready: "good", not_ready: "bad", unproven: "warn" };

export function drawValidation({ conclusion, headline, checks, target: { lun } }) {
  const findings = checks.filter(({ verdict }) => verdict === "fail" || verdict === "warn");
  const obstacles = new Set(checks.filter(({ prevented }) => prevented).map(({ seen }) => seen));
  return h("div.validation", { key: "validation" },
    h("p", { class: `verdict ${CONCLUSIONS[conclusion]}`, role: "status" }, headline),
    [...obstacles].map((text) => h("p", sentence(text))),
    findings.length > 0 && h("ul", findings.map(drawCheck)),
    h("details", h("summary", `All ${count(checks.length, "check")}`, lun !== null && ` of LUN ${lun}`), h("ul", checks.map(drawCheck))));
}

function drawCheck({ verdict, title, seen, fix }) {
  return h("li", h("div", badge(...VERDICTS[verdict])), h("div", h("p", title), h("p.soft", wrappable(seen)), fix && h("p", sentence(fix))));
}
