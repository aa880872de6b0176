// The dialog of an action: a form, and a preview of the changes and the affected sessions. A plain success
// closes it with a brief confirmation, and any other result is its last step.
//
// The server applies only what it has previewed, and only once. A request can therefore be repeated
// safely, and if anything has changed in the meantime, the dialog shows a new preview.
//
// An action that takes longer than a second shows its progress. It continues if the dialog or the tab
// is closed, and parts/operations.js then shows it.

import { lines } from "../copy.js";
import { draw, h } from "../dom.js";
import { Unauthorized, Unreachable, send } from "../feed.js";
import { count, sentence } from "../format.js";
import { nameOf, shorten } from "../names.js";
import { connectCommands, rescanCommands } from "../parts/connect.js";
import { drawMessages, drawProgress } from "../parts/progress.js";
import { signInForm } from "../parts/sign_in.js";
import { invalidate } from "../resources.js";
import { href, route } from "../router.js";
import { icon, withCode } from "../widgets.js";
import { remedyForms, withoutCommands } from "./catalog.js";
import { drawChangeOfDisks, drawChanges } from "./changes.js";
import { clearConfirmation, showConfirmation } from "./confirmation.js";
import { drawFields, reveal } from "./controls.js";
import { fieldsOf, filled, neededChoices, shownFields } from "./fields.js";
import { editsOf, valuesOf, withErrors, withMergedLists, withValues } from "./values.js";

const PATH = "api/actions";
const WAIT_S = 1; // for the result of an action, before the server responds with its progress
const REFRESH_MS = 2000; // of a preview whose obstacle may go away
const BACKUP_RESTORES = ["restore-disk", "restore-server"];

const dialog = document.createElement("dialog");
dialog.setAttribute("aria-labelledby", "act");
dialog.className = "card act";
document.body.append(dialog);
dialog.onclose = () => {
  if (dialog.open) return; // the event is asynchronous, and another action has begun
  invalidate(); // the list of operations takes over
  opener = document.activeElement;
  if (opener === document.body || dialog.contains(opener)) focusView();
};

let current = null; // the state of the open dialog
let model = null;
let opener = null; // the button to which the browser has returned the focus

// An action can remove its own button, and the page may show that only after the dialog has closed.
new MutationObserver(() => {
  if (opener && !opener.isConnected && document.activeElement === document.body) focusView();
}).observe(document.querySelector("main"), { childList: true, subtree: true });

function focusView() {
  opener = null;
  document.querySelector("h1")?.focus({ preventScroll: true });
}

// Called on every render of the page, because results can show live data.
export function updateDialog(newModel) {
  model = newModel;
  if (dialog.open && ["done", "token"].includes(current.step)) show();
}

// `about`: the request fields that identify the `subject`.
export function openDialog(form, subject, about) {
  begin(form, subject, about);
  show("wait");
  open();
  if (form.whyUnavailable) show("unavailable");
  else loadChoices();
}

// Apply an action that needs no confirmation. The dialog opens only for a sign-in or an error.
export async function applyImmediately(form, about) {
  opener = document.activeElement;
  const preview = await send("POST", PATH, { action: form.action, ...about }).catch(() => null);
  const result = preview?.id && await send("POST", `${PATH}/${preview.id}`, {}).catch(() => null);
  invalidate();
  if (dialog.open) return; // for another action
  if (!result) return openDialog({ ...form, isImmediate: true }, about, about);
  begin(form, about, about);
  Object.assign(current, { preview, result });
  if (!result.confirmation.length) open();
  finish();
}

function begin(form, subject, about) {
  current = {
    form,
    subject: { ...subject, model },
    about,
    title: titleOf(form, about),
    request: { action: form.action, ...about },
    fields: [],
    initial: null, // the values that the form first showed
    values: {}, // the values that were last submitted
    step: null,
    retry: null, // repeats the request that failed or needed a token
    preview: null,
    silence: null, // see `withGracePeriod`
    operation: null, // the last report about an action that is still running
    result: null,
    tested: null, // the result of a successful test of the form's values
    error: null,
    advice: {}, // the `actions`, the `command`, the `fields` and `isFinal` of the last error
    isForced: false,
    isPreviewForced: false, // differs from `isForced` until the next preview arrives
    isSwitchedOn: false, // the preview's switch
    isBusy: false,
    isApplying: false, // closing the dialog does not stop a change that was sent
  };
}

// A title that refers to a field of the form is replaced with the button's label until that is known.
function titleOf(form, request) {
  if (form.fixedTitle) return form.fixedTitle;
  const keys = [...form.title.matchAll(/\{(\w+)\}/g)].map((match) => match[1]);
  if (!keys.every((key) => request[key] !== undefined)) return form.label;
  const names = Object.fromEntries(keys.map((key) =>
    [key, Array.isArray(request[key]) ? count(request[key].length, key) : nameOf(request[key])]));
  return filled(form.title.replace(/(?<!")\{(target|name)\}/g, '"$&"'), names);
}

// The ID of the operation that the dialog is showing, if any.
export function watchedOperation() {
  return dialog.open ? current.operation?.id : undefined;
}

export function cancelOperation(operation) {
  changeOperation(operation, "cancel");
}

export function dismissOperation(operation) {
  changeOperation(operation, "dismiss");
}

// The dialog opens only to ask for a token or to show an error.
async function changeOperation({ id, title }, verb) {
  const path = `${PATH}/operations/${id}/${verb}`;
  try {
    await send("POST", path, {});
  } catch {
    const retry = () => call("POST", path, {}, close, (error) => { Object.assign(current, { error, retry }); show("wait"); });
    current = { title, step: null, error: null, advice: {} };
    show("wait");
    open();
    retry();
  }
  invalidate();
}

// Render the dialog. A new step takes the focus, so that screen readers announce it.
function show(step = current.step) {
  const isNew = step !== current.step;
  current.step = step;
  draw(dialog, h("div", { key: step }, STEPS[step](current)));
  const element = step === "form" && dialog.querySelector("form");
  if (element) current.initial ??= valuesOf(element, shownFields(current.fields, current.values));
  if (!isNew || !dialog.open) return;
  dialog.scrollTop = 0;
  (dialog.querySelector("[autofocus]") ?? dialog.querySelector("h2")).focus();
}

// Send a request. Call `onResponse` with the response, or `onError` with the server's message.
async function call(method, path, body, onResponse, onError) {
  const caller = current;
  const retry = () => call(method, path, body, onResponse, onError);
  const isChange = path.startsWith(`${PATH}/`);
  Object.assign(current, { isBusy: true, isApplying: isChange, advice: {} });
  show();
  let next;
  let isRunning = false;
  try {
    const response = await send(method, path, body);
    isRunning = Boolean(response.operation);
    next = () => onResponse(response);
  } catch (error) {
    next = () => {
      if (error instanceof Unauthorized) {
        current.retry = retry;
        show("token");
      } else if (error instanceof Unreachable) {
        current.retry = retry;
        current.error = "The server is not responding. It is safe to try again: the change is never applied twice.";
        show("wait");
      } else {
        current.advice = error;
        onError(error.message);
      }
    };
  }
  Object.assign(caller, { isBusy: false, isApplying: false });
  if (isChange && !isRunning) invalidate();
  if (current !== caller) return;
  // A result must not be missed. That of a cancellable action, which can take hours, stays listed.
  if (isChange && !isRunning && !dialog.open && !caller.operation?.cancellable) open();
  if (dialog.open || isRunning) next();
}

function loadChoices() {
  const { form, about, subject } = current;
  const path = neededChoices(form, about);
  const start = (choices) => {
    Object.assign(current, { error: null, isSwitchedOn: false });
    current.fields = fieldsOf(form, about, subject, choices);
    // Fields that are `onRequest` appear only if the preview fails, or the user asks for them.
    if (current.fields.some(({ onRequest }) => !onRequest)) show("form");
    else loadPreview();
  };
  if (path) call("GET", path, undefined, start, fail);
  else start();
}

// `error`: why the previous preview was not applied.
function loadPreview(error = null) {
  const { form, about, subject, fields, values, initial } = current;
  const original = shownFields(fields, values);
  const entered = withValues(original, values, initial);
  const path = form.edits && entered.some(({ multiple, isEdited }) => multiple && isEdited) && neededChoices(form, about);
  if (!path) return requestPreview(error);
  // A request replaces a whole list, which someone else may have changed since the form was opened.
  call("GET", path, undefined, (choices) => {
    const latest = shownFields(fieldsOf(form, about, subject, choices), values);
    current.request = { action: form.action, ...about, ...editsOf(withMergedLists(entered, original, latest)) };
    requestPreview(error);
  }, backToForm);
}

// The field that is shown with the preview, which then shows its effect.
function switchOf(form) {
  return form.fields.find(({ choices }) => choices === "preview switch");
}

function requestPreview(error) {
  const request = current.isForced ? { ...current.request, force: true } : { ...current.request };
  if (current.isSwitchedOn) request[switchOf(current.form).name] = true;
  call("POST", PATH, request, (response) => {
    const preview = withGracePeriod(response);
    Object.assign(current, { preview, isPreviewForced: current.isForced, error, operation: null, title: titleOf(current.form, request) });
    if (current.form.isImmediate && !error && preview.id) apply();
    else show("preview");
    refreshUntilAvailable(request, preview);
  }, (why) => previewFailed(why, error));
}

// `error`: why the previous preview was not applied.
function previewFailed(why, error) {
  // A recovery that has found damage may now need a choice, which its form offers.
  if (error && why !== error && current.form.action === "restore-server") backToForm(`${sentence(error)}\n${sentence(why)}`);
  else if (error || !current.fields.length) fail(error ?? why);
  else backToForm(why);
}

// Keep a restore unavailable if silent sessions have closed early, because their hosts may log in again.
function withGracePeriod(preview) {
  const nowS = performance.now() / 1000;
  const { id, harmful, silent_sessions: sessions } = preview;
  if (sessions) current.silence = { harmful, sessions, endS: nowS + sessions.closes_in_s };
  const { silence, isForced } = current;
  if (!id || !silence || isForced) return preview;
  silence.endS = Math.min(silence.endS, nowS + silence.sessions.grace_s);
  if (nowS >= silence.endS) return preview;
  const remaining = { ...silence.sessions, closes_in_s: Math.round(silence.endS - nowS) };
  return { ...preview, id: null, harmful: silence.harmful, silent_sessions: remaining };
}

function isRestore(form) {
  return form.action === "restore";
}

// Repeat a preview that cannot be applied. Unlike `call`, this leaves the controls usable.
async function refreshUntilAvailable(request, preview) {
  const isShown = () => dialog.open && current.step === "preview" && current.preview === preview && !current.isBusy;
  while (!preview.id) {
    await new Promise((resolve) => setTimeout(resolve, REFRESH_MS));
    if (!isShown()) return;
    const response = await send("POST", PATH, request).catch(() => null);
    if (!isShown()) return;
    if (!response) return loadPreview(); // which shows the error
    current.preview = preview = withGracePeriod(response);
    show();
  }
}

// Try the form's values without saving them, and stay in the form.
function test(flag) {
  const done = ({ text, errors }) => {
    current.tested = text;
    backToForm(errors.join("\n"));
  };
  current.error = null;
  call("POST", PATH, { ...current.request, [flag]: true }, ({ id }) => call("POST", `${PATH}/${id}`, {}, done, backToForm), backToForm);
}

function apply() {
  call("POST", `${PATH}/${current.preview.id}?wait_s=${WAIT_S}`, {}, (result) => {
    if (result.operation) return follow(result.operation);
    if (current.operation) send("POST", `${PATH}/operations/${current.operation.id}/dismiss`, {}).catch(() => {});
    current.result = result;
    current.form.onApplied?.();
    followShownObject(current.preview.changes);
    finish();
  }, (error) => (current.operation ? stopped() : loadPreview(error)));
}

// Leave the view of a removed object, or follow a target to its new IQN, without taking the focus from the dialog.
function followShownObject(changes) {
  const { view, name: shown } = route();
  const change = changes.find(({ kind, name }) => `${kind}s` === view && name === shown);
  const iqn = change?.differences.find(({ key }) => key === "iqn")?.after;
  if (iqn || change?.action === "removed") history.replaceState(null, "", href(view, iqn));
}

function finish() {
  const { result, request } = current;
  if (!result.confirmation.length || rescan(request)?.some(Boolean)) return show("done");
  const onDetails = () => {
    open();
    show("done");
  };
  close();
  show("closed");
  showConfirmation(result.confirmation, onDetails);
}

function follow(operation) {
  current.operation = operation;
  if (!dialog.open && operation.cancellable) return invalidate();
  show("running");
  apply();
}

// Show why an operation has not succeeded. If the server does not know it, the server has restarted.
function stopped() {
  const lost = { state: "lost", warnings: [], output: [], errors: ["The server was restarted before it reported a result. Check the alerts."] };
  call("GET", "api/operations", undefined, (operations) => {
    const { id } = current.operation;
    current.operation = { id, ...(operations.find((one) => one.id === id) ?? lost) };
    send("POST", `${PATH}/operations/${id}/dismiss`, {}).catch(() => {});
    // A restore may have found damage. That is now recorded, so a new preview offers the alternatives.
    const { state, errors, warnings } = current.operation;
    if (state !== "failed" || !BACKUP_RESTORES.includes(current.form.action)) return show("stopped");
    loadPreview([...warnings, ...errors].join("\n"));
  }, fail);
}

function fail(error) {
  const canRetry = current.fields.length > 0 || !current.advice.isFinal; // a form can change the request
  Object.assign(current, { error, retry: canRetry ? loadChoices : null });
  show("wait");
}

function backToForm(error) {
  current.error = error;
  show("form");
  // A form can be longer than the screen.
  const invalid = dialog.querySelector("[aria-invalid]");
  if (invalid) reveal(invalid);
  else dialog.querySelector("[role=alert], [role=status]")?.scrollIntoView({ block: "center" });
}

// With a `testFlag`, the values are tried instead of previewed.
function submit(element, fields, testFlag) {
  const { form, about, initial, isBusy } = current;
  if (isBusy) return;
  const values = valuesOf(element, fields);
  const given = form.edits ? editsOf(withValues(fields, values, initial)) : values;
  Object.assign(current, { values, request: { action: form.action, ...about, ...given }, isForced: false, isSwitchedOn: false, tested: null, error: null, advice: {} });
  if (testFlag) test(testFlag);
  else if (form.edits && !Object.keys(given).length) backToForm("You have not changed anything.");
  else loadPreview();
}

const STEPS = {
  closed: () => null,

  wait({ title, error, isBusy, retry, advice }) {
    return [
      heading(title),
      !isBusy && [drawError(error), drawAdvice()],
      buttons(error && retry && h("button.main", { onclick: () => retry(), disabled: isBusy }, advice.isFinal ? "Back" : "Try again"), cancel()),
    ];
  },

  unavailable({ title, form }) {
    return [heading(title), h("p", withCode(sentence(form.whyUnavailable))), buttons(cancel("Close"))];
  },

  form({ title, values, initial, fields: all, error, advice, tested, isBusy }) {
    const fields = withValues(shownFields(all, values), values, initial);
    const marked = error && withErrors(fields, advice.fields);
    const selector = all.find(({ isSelector }) => isSelector)?.name;
    const testFlag = all.find((one) => one.testFlag)?.testFlag;
    const onsubmit = (event) => {
      event.preventDefault();
      submit(event.target, fields, event.submitter?.value === "test" && testFlag);
    };
    // What was entered for one choice, such as a password, is not passed on to another.
    const onchange = ({ target }) => {
      if (!selector || target.name !== selector) return;
      const kept = Object.entries(valuesOf(target.form, fields)).filter(([key]) => !all.some(({ name, variant }) => variant && name === key));
      Object.assign(current, { values: Object.fromEntries(kept), error: null, tested: null });
      show();
    };
    const unavailable = fields.find(({ none, options }) => none && !options.length);
    if (unavailable) return [heading(title), h("p", unavailable.none), buttons(cancel("Close"))];
    return h("form", { onsubmit, onchange },
      heading(title),
      drawFields(marked || fields),
      !marked && drawError(error),
      drawAdvice(),
      tested && h("p", { role: "status", key: "tested" }, tested),
      buttons( // a disabled button would lose the focus
        h("button.main", { "aria-disabled": isBusy && "true" }, "Continue"),
        testFlag && h("button", { value: "test", "aria-disabled": isBusy && "true" }, "Send test"),
        cancel()));
  },

  preview({ title, form, fields, preview, error, isBusy, isPreviewForced, isSwitchedOn }) {
    const { id, changes, warnings, harmful } = preview;
    // The second click of a double click on "Continue" must not apply the change.
    const onclick = (event) => event.detail < 2 && apply();
    // A warning may be about the next login, except for a restore.
    const mayAffectLogins = !isRestore(form) && model.status.sessions.length && (warnings.length || harmful.length);
    const reassurance = mayAffectLogins ? "Open sessions will stay connected." : "No sessions will be affected.";
    const force = (event) => { current.isForced = event.target.checked; loadPreview(); };
    const toggle = (event) => { current.isSwitchedOn = event.target.checked; loadPreview(); };
    // A disabled control would lose the focus.
    const ignoreIfBusy = (event) => { if (current.isBusy) event.preventDefault(); };
    return [
      heading(`${title}?`),
      // The parts that come and go have keys. Otherwise, the controls below them would be moved, and lose the focus.
      error && h("div", { key: "error" }, drawError(error)),
      (harmful.length > 0 || preview.silent_sessions) && h("div", { key: "obstacles" }, drawObstacles(preview)),
      switchOf(form) && h("label.switched", { key: "switch" },
        h("input", { type: "checkbox", role: "switch", checked: isSwitchedOn, onclick: ignoreIfBusy, onchange: toggle }), switchOf(form).label),
      h("div.effects", { key: "effects" },
        isRestore(form) ? drawChangeOfDisks(changes) : drawChanges(changes),
        form.may_affect_sessions && !preview.silent_sessions && changes.every(({ sessions }) => !sessions.length) && h("p.soft", reassurance),
        drawNotes("div.notes", warnings)),
      buttons(
        form.can_force && (harmful.length > 0 || isPreviewForced) && h("label.check", { key: "force" },
          h("input", { type: "checkbox", checked: isPreviewForced, "aria-disabled": isBusy && "true", onclick: ignoreIfBusy, onchange: force }),
          isRestore(form) ? "Restore anyway" : "Continue anyway"),
        h("button", { class: form.destructive ? "main danger" : "main", onclick, disabled: isBusy || !id }, form.verb),
        fields.length > 0 && h("button", { onclick: () => backToForm(null), disabled: isBusy }, form.action === "restore-server" ? "Options" : "Back"),
        cancel()),
    ];
  },

  running({ title, operation }) {
    const onclick = () => {
      current.operation = { ...operation, state: "cancelling" };
      show();
      // If this fails, the next progress report enables the button again.
      send("POST", `${PATH}/operations/${operation.id}/cancel`, {}).catch(() => {});
    };
    return [
      heading(title),
      drawProgress(operation),
      h("p.soft", "This continues if you hide this dialog or close the tab."),
      h("div.tools.footer",
        operation.cancellable && h("button", { onclick, disabled: operation.state === "cancelling" }, "Cancel"),
        h("button.main", { onclick: close }, "Hide")),
    ];
  },

  stopped({ title, operation }) {
    return [
      heading({ cancelled: "Cancelled", lost: "Interrupted" }[operation.state] ?? "Failed"),
      h("p", h("b", title)),
      drawMessages(operation),
      buttons(h("button.main", { onclick: close }, "Close")),
    ];
  },

  done({ result: { text, errors, warnings, command, password }, request }) {
    // The rescan advice after a resize is shown per operating system instead.
    const hasRescan = request.action === "grow" && rescan(request)?.some(Boolean);
    const results = text.split("\n").filter(Boolean).slice(0, hasRescan ? 1 : undefined);
    return [
      errors.length ? heading("Completed with errors") : heading([icon("check"), "Done"]),
      drawError(errors.join("\n")),
      drawNotes("div.notes.caution", warnings),
      drawNotes("div.notes", results),
      password && drawSecret(password, request),
      rescan(request),
      h("div.equivalent", h("h3", "Equivalent command"), lines(command)),
      buttons(h("button.main", { onclick: close }, "Close")),
    ];
  },

  token({ retry }) {
    const onDone = () => { show("wait"); retry(); };
    return h("div.sign-in", signInForm({ heading, config: model.status.server.config, isForChange: true, needsAdmin: true, onDone, onCancel: close }));
  },
};

function heading(content) {
  return h("h2", { id: "act", tabindex: -1 }, content);
}

// These are never collapsed, because any of them may be a warning.
function drawNotes(tag, texts) {
  return texts.length > 0 && h(tag, texts.map((text) => h("p", withCode(shorten(sentence(text))))));
}

function drawError(text) {
  if (!text) return null;
  const message = withoutCommands(text.replace(`${model.status.server.config}: `, ""), current.advice.actions);
  return h("p.complaint", { role: "alert" }, withCode(sentence(message)));
}

// Show why a preview cannot be applied.
function drawObstacles({ harmful, silent_sessions: silent }) {
  if (!silent) return drawNotes("div.complaint", harmful);
  const hosts = new Intl.ListFormat("en").format(silent.initiators.map(nameOf));
  return h("p.complaint", { key: "silent" },
    `The sessions of ${hosts} are not responding. You can restore when they have timed out, within ${silent.closes_in_s} s.`);
}

function drawAdvice() {
  const { actions, command } = current.advice;
  return [
    actions && h("div.remedy", { key: "remedies" }, remedyForms(actions).map(({ form, about }) =>
      h("button", { type: "button", onclick: () => openDialog(form, about, about) }, form.label))),
    command && h("div.equivalent", { key: "command" }, h("h3", "To do this, run on the server"), lines(command)),
  ];
}

// Show the new secret, and the connection commands. They omit a node's own secret, because they may have another CHAP user.
function drawSecret({ user, secret, file }, { target, initiator, secret: typed }) {
  const commands = () => connectCommands(model.status, target, initiator ? {} : { secret: typed ?? secret });
  if (typed) return commands();
  return [
    h("dl.secret",
      h("dt", "CHAP user"), h("dd", h("code", user)),
      h("dt", "CHAP secret"),
      h("dd", secret ? [lines(secret), h("p.soft", `The server stores it in ${file}. After you sign in with the password, the target's connection commands can show it again.`)]
        : `It is stored in ${file} on the server. It is shown only over HTTPS or on the server itself.`)),
    secret && target && commands(),
  ];
}

// Initiators see a new size or a new LUN only after a rescan.
function rescan({ action, disk }) {
  if (action === "grow") return rescanCommands(model.inventory, model.disks.get(disk)?.users ?? [], { isExpanded: true });
  const getsLun = ({ kind, differences = [] }) => kind === "target" && differences.some(({ key, added }) => key === "luns" && added.length);
  const targets = current.preview.changes.filter(getsLun).flatMap(({ name }) => model.targets.get(name) ?? []);
  const initiators = new Set(targets.flatMap(({ sessions }) => sessions.map((one) => one.initiator)));
  return rescanCommands(model.inventory, initiators, { isExpanded: false });
}

function buttons(...all) {
  return h("div.tools.footer", { key: "buttons" }, current.isBusy && h("p.busy.soft", { key: "busy", role: "status" }, "Working…"), all);
}

function cancel(text = current.isApplying ? "Hide" : "Cancel") {
  return h("button", { type: "button", onclick: close }, text);
}

function open() {
  clearConfirmation();
  if (!dialog.open) dialog.showModal();
}

function close() {
  dialog.close();
}
