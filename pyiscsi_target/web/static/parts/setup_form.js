// An action's form inside the setup checklist, which applies it without a dialog.
//
// A change that has a warning, affects sessions, requires force or a sign-in, or would also apply pending
// edits of the config file, continues in the action's dialog.

import { continueInDialog, formOf } from "../actions/buttons.js";
import { drawField } from "../actions/controls.js";
import { fieldsOf } from "../actions/fields.js";
import { resetUnits } from "../actions/quantity.js";
import { valuesOf, withErrors } from "../actions/values.js";
import { h, redraw } from "../dom.js";
import { Unauthorized, Unreachable, send } from "../feed.js";
import { sentence } from "../format.js";
import { shorten } from "../names.js";
import { invalidate } from "../resources.js";
import { cancelButton, takeOperation } from "./operations.js";
import { drawProgress } from "./progress.js";

const PATH = "api/actions";

const runs = new Map(); // by action: `isBusy`, and the last `error` or `done` (the response)
let queue = Promise.resolve(); // one change at a time, because each makes the previews of others outdated

export function lastRun(action) {
  return runs.get(action) ?? {};
}

// Forget the finished runs of these actions, or of all.
export function forgetRuns(actions = [...runs.keys()]) {
  for (const action of actions) {
    if (!lastRun(action).isBusy) runs.delete(action);
  }
}

// `about`: the known fields of the request. `subject` and `choices`: see fields.js. `omit`: fields that
// keep their defaults. `onDone` receives the response.
export function setupForm(action, { about = {}, subject = {}, choices = {}, omit = [], label, isMain, onDone }) {
  const form = formOf(action);
  if (!form) return null;
  const fields = fieldsOf(form, about, { ...subject, ...about }, choices).filter(({ name }) => !omit.includes(name));
  const { isBusy, error, fieldErrors, done } = lastRun(action);
  const operation = takeOperation(action, isBusy);
  const hasProgress = Boolean(operation?.cancellable); // the others take only a moment
  const marked = withErrors(fields, fieldErrors);
  const onsubmit = (event) => {
    event.preventDefault();
    const element = event.target;
    if (lastRun(action).isBusy || hasProgress) return;
    const values = { ...about, ...valuesOf(element, fields) };
    runs.set(action, { isBusy: true });
    redraw();
    queue = queue.then(() => run({ ...form, onApplied: () => clear(element) }, values, onDone));
  };
  // The result confirms the entry before the next status lists it. A report or a secret is shown by its step.
  const result = !done?.result.checks && !done?.password && done?.text.split("\n")[0];
  const notes = [!marked && error, ...done?.warnings ?? [], result].filter(Boolean);
  return h("form.inline", { key: action, onsubmit, "aria-label": label ?? form.verb },
    (marked ?? fields).map((field) => drawField(field, null, action)),
    h("div.tools", { key: "tools" },
      h("button", { class: isMain && "main", "aria-disabled": (isBusy || hasProgress) && "true" }, label ?? form.verb),
      hasProgress ? cancelButton(operation) : isBusy && h("span.soft", { role: "status" }, "Working…")),
    hasProgress && drawProgress(operation),
    notes.map((text) => h("p", { class: text === error ? "complaint" : "soft", role: text === error ? "alert" : "status" }, shorten(sentence(text)))));
}

// Prepare for the next entry. Selections stay, because they probably apply to it too, but a unit belongs to its number.
function clear(element) {
  const texts = element.querySelectorAll("input, textarea");
  for (const text of texts) text.value = "";
  resetUnits(element);
  if (element.contains(document.activeElement)) texts[0]?.focus();
}

async function run(form, values, onDone) {
  const { action } = form;
  let result = {};
  try {
    const { id, needs_review: needsReview } = await send("POST", PATH, { action, ...values });
    const pending = await send("GET", "api/pending");
    if (needsReview || pending.changes.length) {
      continueInDialog(form, values);
    } else {
      const done = await send("POST", `${PATH}/${id}`, {});
      onDone?.(done);
      result = { done, error: done.result.checks ? null : done.errors.join("; ") };
      if (!result.error) form.onApplied();
    }
  } catch (error) {
    if (error instanceof Unauthorized) continueInDialog(form, values);
    else result = { error: error instanceof Unreachable ? "The server did not respond." : error.message, fieldErrors: error.fields };
  }
  runs.set(action, result);
  invalidate();
}
