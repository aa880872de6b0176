// Buttons for the administrator's actions, generated from GET /api/forms.
//
// `actionsFor` returns all buttons for an object, so a new action appears without a change here.
// `actionButton` places one action explicitly, and `remedyButtons` those of an alert or an error. None
// of them returns a button if nothing can be changed.

import { h } from "../dom.js";
import { sentence } from "../format.js";
import { allForms, formOf, remedyForms } from "./catalog.js";
import { applyImmediately, openDialog } from "./dialog.js";
import { PLACEMENTS } from "./placements.js";

export { canChange, formOf, loadForms, withoutCommands } from "./catalog.js";

const DISMISSALS = ["dismiss", "dismiss-alert"];

// `subject`: what is shown, with its `kind` (see placements.js). `main`: the action to emphasize.
// `except`: actions that the view places itself. `first`: the one that a row shows outside its menu.
// `titles` and `labels` override those of the forms, by action.
export function actionsFor(subject, { main, first, except = [], titles = {}, labels = {} } = {}) {
  const forms = allForms().map((form) => ({ ...form, fixedTitle: titles[form.action], label: labels[form.action] ?? form.label }))
    .sort((a, b) => (b.action === first) - (a.action === first));
  return forms.filter(({ action }) => !except.includes(action)).flatMap((form) => {
    const about = PLACEMENTS[form.on]?.(subject);
    if (typeof about === "string") return [button({ ...form, whyUnavailable: about }, {}, subject, false)];
    return about ? [button(form, about, subject, form.action === main)] : [];
  });
}

// `about`: the fields of the request that are already known. `label`, `title` and `verb` override the form's.
// `subject` has the facts that the form's choices need. With `whyUnavailable`, the button is disabled.
export function actionButton(action, about, { isMain = false, label, title, verb, subject = {}, whyUnavailable } = {}) {
  const form = formOf(action);
  return form ? button({ ...form, label: label ?? form.label, verb: verb ?? form.verb, fixedTitle: title, whyUnavailable }, about, subject, isMain) : null;
}

// `actions`: the remedies of an alert or an error. With `isWarning`, dismissing it needs no confirmation.
export function remedyButtons(actions, { isWarning = false } = {}) {
  return remedyForms(actions).map(({ form, about }) => {
    if (!isWarning || !DISMISSALS.includes(form.action)) return button(form, about, {}, false);
    // The second click of a double click could hit the next alert, which has moved up.
    const onclick = (event) => event.detail < 2 && applyImmediately(form, about);
    return h("button", { key: form.action, type: "button", onclick }, form.label);
  });
}

// Show the preview of a request whose `values` the user has already entered. The form's `onApplied` is
// called unless the request is cancelled or fails.
export function continueInDialog(form, values) {
  const given = Object.entries(values).filter(([, value]) => value !== undefined);
  openDialog({ ...form, fields: [] }, {}, Object.fromEntries(given));
}

// A disabled button keeps its place in the tab order, and shows the reason when it is pressed, because
// keyboards and touch screens have no tooltips.
function button(form, about, subject, isMain) {
  const onclick = () => openDialog(form, { ...subject, ...about }, about);
  const why = form.whyUnavailable ? { "aria-disabled": "true", title: sentence(form.whyUnavailable) } : { class: isMain && "main" };
  return h("button", { key: `${form.action} ${form.label}`, type: "button", onclick, ...why }, form.label);
}
