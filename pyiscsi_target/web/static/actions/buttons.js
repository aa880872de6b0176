// Buttons for the administrator's actions, generated from GET /api/forms.
//
// `actionsFor` returns all buttons for an object, so a new action appears without a change here.
// `actionButton` places one action explicitly. Neither returns a button if nothing can be changed.

import { h, redraw } from "../dom.js";
import { send } from "../feed.js";
import { openDialog } from "./dialog.js";
import { PLACEMENTS } from "./placements.js";

let config = null; // the config file; null in the demo, or if the config came from a pipe
let forms = null;

export async function loadForms(file) {
  config = file;
  if (!file || forms) return;
  forms = [];
  try {
    forms = await send("GET", "api/forms");
  } catch { // retry with the next status
    forms = null;
  }
  redraw();
}

export function canChange() {
  return Boolean(config && forms?.length);
}

// `subject`: what is shown, with its `kind` (see placements.js). `main`: the action to emphasize.
// `except`: actions that the view places itself.
export function actionsFor(subject, { main, except = [] } = {}) {
  if (!canChange()) return [];
  return forms.filter(({ action }) => !except.includes(action)).flatMap((form) => {
    const about = PLACEMENTS[form.on]?.(subject);
    return about ? [button(form, about, subject, form.action === main)] : [];
  });
}

// `about`: the fields of the request that are already known. `label` and `title` override the form's.
// `subject` has the facts that the form's choices need.
export function actionButton(action, about, { isMain = false, label, title, subject = {} } = {}) {
  const form = formOf(action);
  return form ? button({ ...form, label: label ?? form.label, fixedTitle: title }, about, subject, isMain) : null;
}

export function formOf(action) {
  return canChange() && forms.find((one) => one.action === action);
}

// Show the preview of a request whose `values` the user has already entered.
export function continueInDialog(form, values) {
  const given = Object.entries(values).filter(([, value]) => value !== undefined);
  openDialog({ ...form, fields: [] }, {}, Object.fromEntries(given));
}

function button(form, about, subject, isMain) {
  const onclick = () => openDialog(form, { ...subject, ...about }, about);
  return h("button", { key: `${form.action} ${form.label}`, type: "button", class: isMain && "main", onclick }, form.label);
}
