// Edits of the config file that the server has not applied. All views show the running configuration.

import { actionsFor, canChange } from "../actions/buttons.js";
import { h } from "../dom.js";
import { capitalized, sentence } from "../format.js";
import { configVersion } from "../model.js";
import { shorten } from "../names.js";
import { resource } from "../resources.js";

const MAX_AGE_MS = 5000; // the server does not watch the file
const FEW = 3; // changes and problems that are shown

export function drawPending(status) {
  const edits = canChange() && resource("api/pending", configVersion(status), MAX_AGE_MS).value;
  if (!edits || !(edits.changes.length || edits.problems.length)) return null;
  const { changes, problems } = edits;
  const items = problems.length ? problems : changes.map(({ description }) => description.map((text) => sentence(capitalized(text))).join(" "));
  return h("section.pending", { key: "pending", "aria-label": "Pending edits" },
    h("div",
      h("p", h("b", problems.length ? "The config file has edits that cannot be applied." : "The config file has edits that are not applied yet."),
        " This page shows what the server is running."),
      h("ul", items.slice(0, FEW).map((text) => h("li", shorten(text))), items.length > FEW && h("li", `${items.length - FEW} more`))),
    h("div.tools", !problems.length && actionsFor({ kind: "pending edits" })));
}
