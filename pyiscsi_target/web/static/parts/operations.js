// Long operations, with their progress and results. Every view shows them, in every tab.
//
// They are the actions in GET /api/operations, and the server's backup jobs while they are running.

import { actionButton, canChange } from "../actions/buttons.js";
import { cancelOperation, dismissOperation, watchedOperation } from "../actions/dialog.js";
import { h } from "../dom.js";
import { resource } from "../resources.js";
import { badge } from "../widgets.js";
import { drawMessages, drawProgress, isActive } from "./progress.js";

const IDLE_MS = 4000; // another tab or an API client may start one
const ACTIVE_MS = 500;
const RESULTS = { succeeded: ["good", "Succeeded"], failed: ["bad", "Failed"], cancelled: ["warn", "Cancelled"] };

let hasActive = false;

export function drawOperations(status) {
  if (!canChange()) return null;
  const operations = resource("api/operations", null, hasActive ? ACTIVE_MS : IDLE_MS).value ?? [];
  hasActive = operations.some(isActive);
  const items = [
    ...(status.backup_jobs ?? []).filter(({ running }) => running).map(drawJob),
    ...operations.filter(({ id }) => id !== watchedOperation()).map(drawOperation),
  ];
  return items.length > 0 && h("section.operations", { key: "operations", "aria-label": "Operations" }, h("ul", items));
}

function drawJob({ name, progress }) {
  return item(`job ${name}`, `Backup job "${name}"`, actionButton("cancel-backup-job", { name }), drawProgress({ progress }));
}

function drawOperation(operation) {
  const { id, title, state, cancellable } = operation;
  const button = (text, act, disabled) => h("button", { key: text, type: "button", disabled, onclick: () => act(operation) }, text);
  if (isActive(operation)) {
    return item(id, title, cancellable && button("Cancel", cancelOperation, state === "cancelling"), drawProgress(operation));
  }
  return item(id, [title, " ", badge(...RESULTS[state])], button("Dismiss", dismissOperation), drawMessages(operation));
}

function item(key, title, button, content) {
  return h("li.card", { key }, h("p", h("b", title)), h("div.tools", button), h("div", content));
}
