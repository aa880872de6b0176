// The actions that the server offers, from GET /api/forms.

import { describeDisks, localBackupNames } from "../format.js";
import { resource } from "../resources.js";

let forms = [];

// `config`: the config file, which is null in the demo, or if the config came from a pipe.
// While the inventory `isLoading`, no action is offered, because its form would lack the current values.
export function loadForms(config, { isLoading }) {
  const offered = config && resource("api/forms", null, Infinity).value;
  forms = offered && !isLoading ? offered : [];
}

export function allForms() {
  return forms;
}

export function canChange() {
  return forms.length > 0;
}

export function formOf(action) {
  return forms.find((form) => form.action === action);
}

// Return the `form` and the known fields (`about`) of each remedy that the web UI can apply.
export function remedyForms(remedies = []) {
  return remedies.filter(({ action }) => formOf(action)).map(({ label, action, arguments: about }) => {
    const form = formOf(action);
    const fixedTitle = restoreTitle(action, about) ?? (label === form.label ? undefined : label);
    return { form: { ...form, label: localBackupNames(label), fixedTitle }, about };
  });
}

// A form has no fields for what its remedy specifies, so the title of a restore must show that.
function restoreTitle(action, { disk, folder, snapshot, as_copy: isCopy } = {}) {
  if (action === "restore" && disk && snapshot) return `Restore ${describeDisks([disk].flat())} from snapshot "${snapshot}"`;
  if (action !== "restore-disk" || !disk || !folder) return null;
  const backup = folder.split(/[\\/]/).at(-1);
  return localBackupNames(`Restore ${isCopy ? "a copy of " : ""}${describeDisks([disk].flat())} from ${backup}`);
}

// Refer to the buttons of the remedies instead of their commands.
export function withoutCommands(text, remedies = []) {
  return remedies.filter(({ action }) => formOf(action))
    .reduce((rest, { command, label }) => rest.replace(`run: ${command}`, () => `choose "${localBackupNames(label)}"`), text);
}
