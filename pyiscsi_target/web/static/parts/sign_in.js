// The forms that sign in with the administrator password or a token, and that set the first password.

import { drawField } from "../actions/controls.js";
import { lines } from "../copy.js";
import { h, redraw } from "../dom.js";
import { Unreachable, checkToken, hasSignIn, send, setSignIn, setToken, tokenRole, wasTokenRejected } from "../feed.js";
import { onServer, quoted, sentence, setInContainer } from "../format.js";
import { withCode } from "../widgets.js";

const PATH = "api/sign-in";
const SETUP = "pyiscsi-target setup link";
const DEVICE = "pyiscsi-target device"; // outlasts a sign-in, and grants no access

// The response to GET api/sign-in. It is null if the server has no password support, as in the demo.
export let account = null;
let attempt = {}; // the last submission: its `form`, `isBusy` and `error`, and whether the server `wasDown`
let linkError = null; // why the server rejects the setup link
let prefersToken = false;
let hasEnteredToken = false;

addEventListener("hashchange", forgetError);

function forgetError() {
  if (attempt.error) attempt = {};
  redraw();
}

export function forgetOutage() {
  if (attempt.wasDown) forgetError();
}

export async function loadAccount() {
  account = await send("GET", PATH).catch(() => account);
  setInContainer(account?.in_container);
  if (account) await checkToken();
  if (hasSetupLink() && account?.is_secure) await checkSetupLink();
  if (tokenRole === "admin") prefersToken = false; // no other token would permit more
  redraw();
}

// The server checks the link before the password, and never accepts an empty one.
async function checkSetupLink() {
  const refusal = await send("POST", PATH, { password: "", setup: sessionStorage.getItem(SETUP) }).catch((error) => error);
  linkError = refusal.status === 403 ? refusal.message : null;
}

// Store the token of a setup link and remove it from the address bar. Return whether there was one.
export function takeSetupLink() {
  if (!location.hash.startsWith("#setup=")) return false;
  useSetupLink(location.hash);
  history.replaceState(null, "", location.pathname + location.search);
  return true;
}

export function hasSetupLink() {
  return sessionStorage.getItem(SETUP) !== null;
}

// `link`: a setup link, or null to leave the setup.
function useSetupLink(link) {
  if (link) {
    sessionStorage.setItem(SETUP, /[\w-]*$/.exec(link.trim())[0]);
    account = null; // the command that printed the link may have removed the password
    loadAccount();
  } else {
    sessionStorage.removeItem(SETUP);
  }
  attempt = {};
  linkError = null;
  redraw();
}

// Send a request that contains the password, and return its response.
export function sendPassword(path, body) {
  return send("POST", path, { ...body, device: localStorage.getItem(DEVICE) ?? "" });
}

// Send a request whose response is a new sign-in.
export async function requestSignIn(path, body) {
  const { token, device } = await sendPassword(path, body);
  localStorage.setItem(DEVICE, device);
  setSignIn(token);
}

// A form that calls `submit` with its values, and shows the error that this throws.
export function passwordForm(key, submit, content, verb, ...buttons) {
  const { isBusy, error } = attempt.form === key ? attempt : {};
  const onsubmit = async (event) => {
    event.preventDefault();
    if (attempt.form === key && attempt.isBusy) return; // the button is not disabled until the next frame
    const form = event.target;
    attempt = { form: key, isBusy: true };
    redraw();
    try {
      await submit(Object.fromEntries(new FormData(form)));
      form.reset();
      attempt = {};
    } catch (failure) {
      attempt = { form: key, error: failure.message || "your sign-in has ended", wasDown: failure instanceof Unreachable };
      // The server rejects a weak new password with the status 400, and an incorrect one with 403.
      const wrong = form.elements[failure.field ?? (failure.status === 400 ? "new_password" : "password")];
      (wrong ?? form.querySelector("[type=password]"))?.select();
      loadAccount();
    }
    redraw();
  };
  return h("form", { key, onsubmit, oninput: forgetError },
    // Password managers need a user name, and must not save a token as the password.
    key !== "token" && h("input", { hidden: true, autocomplete: "username", value: "admin" }),
    content,
    error && h("p.complaint", { key: "error", role: "alert" }, withCode(sentence(error))),
    h("div.tools", { key: "buttons" }, h("button.main", { disabled: isBusy }, verb), buttons,
      isBusy && h("p.busy.soft", { role: "status" }, "Working…")));
}

export function passwordField(name, label, index, more = { autocomplete: "current-password" }) {
  return drawField({ name, label, type: "password", required: true, ...more }, index);
}

// `index`: the number of fields before these.
export function newPasswordFields(index) {
  return [
    passwordField("new_password", "New password", index, { autocomplete: "new-password", hint: "Use at least 10 characters. Common passwords are rejected." }),
    passwordField("confirmation", "Confirm password", index + 1, { autocomplete: "new-password" }),
  ];
}

export function newPasswordOf({ new_password: password, confirmation }) {
  if (password !== confirmation) throw Object.assign(new Error("the passwords do not match"), { field: "confirmation" });
  return password;
}

export function webCommand(config, option) {
  return lines(["pyiscsi-target web", config && quoted(config), option].filter(Boolean).join(" "));
}

export function insecureNote() {
  return h("p.soft", "Passwords are not accepted over this connection, because it is not encrypted. To use one, set ",
    h("code", "web_https = true"), " in the server's config.");
}

// The page that a setup link opens.
export function setupForm() {
  const heading = h("h1", "Set the administrator password");
  const leave = (text) => h("button", { type: "button", onclick: () => useSetupLink(null) }, text);
  const card = (...content) => h("div.card.sign-in", { key: "setup" }, content);
  if (!account) return card(heading, h("p.soft", "Connecting…"), h("div.tools", leave("Cancel")));
  if (account.has_password || linkError) {
    const why = account.has_password ? "The administrator password is already set." : sentence(linkError);
    return card(h("h1", "This setup link is no longer valid"), h("p", withCode(why)), h("div.tools", leave("Continue")));
  }
  if (!account.is_secure) return card(heading, insecureNote(), h("div.tools", leave("Continue")));
  const submit = async (values) => {
    await requestSignIn(PATH, { password: newPasswordOf(values), setup: sessionStorage.getItem(SETUP) });
    useSetupLink(null);
  };
  const about = h("p.soft", "You will use it to sign in to this server from any browser.");
  return card(passwordForm("setup", submit, [heading, about, newPasswordFields(0)], "Set password", leave("Cancel")));
}

// Ask for the password if one can be used, and otherwise for a token.
// `heading` draws a title. `isForChange`: the user can already read. `needsAdmin`: the read token is not enough.
export function signInForm({ heading, config, isForChange, needsAdmin, onDone, onCancel }) {
  const acceptsPassword = account?.has_password && account.is_secure;
  const buttons = [
    onCancel && h("button", { type: "button", onclick: onCancel }, "Cancel"),
    acceptsPassword && h("button", { type: "button", onclick: () => { prefersToken = !prefersToken; redraw(); } },
      prefersToken ? "Use the password" : "Use a token"),
  ];
  if (acceptsPassword && !prefersToken) {
    const submit = async ({ password }) => {
      await requestSignIn(PATH, { password });
      onDone?.();
    };
    return passwordForm("password", submit, [
      heading(isForChange ? "Sign in to make changes" : "Sign in"),
      hasSignIn() && h("p.soft", { key: "ended" }, "Your sign-in has expired or was ended."),
      passwordField("password", "Password", 0),
      h("details", { key: "forgotten" }, h("summary", "Can't sign in?"),
        h("p", "To reset the password, run ", h("code", onServer("pyiscsi-target web --reset-password")), " on the server.")),
    ], "Sign in", buttons);
  }
  const needsSetup = !isForChange && account?.is_secure && !account.has_password;
  const isDemo = !account && new URLSearchParams(location.search).has("seed"); // this tab may be denied the status
  const submit = ({ token }) => {
    if (token.includes("#setup=")) {
      document.querySelector("dialog[open]")?.close();
      return useSetupLink(token);
    }
    hasEnteredToken = true;
    setToken(token);
    return onDone?.();
  };
  const title = needsAdmin ? "Admin token required" : "This change requires a token";
  // A user who could read until now may not know that the tab had a token, such as the demo's.
  const reportsRejection = wasTokenRejected && (hasEnteredToken || !isForChange);
  return passwordForm("token", submit, [
    heading(isForChange ? title : "Sign in"),
    reportsRejection && h("p.complaint", { key: "invalid" }, "The token is invalid or no longer current."),
    needsAdmin && tokenRole === "reader" && h("p.complaint", { key: "read-only" }, "The current token is read-only."),
    h("p", needsSetup
      ? "No administrator password is set yet. A new server prints a setup link in its log, and so does this command. Open the link, or paste it here."
      : isDemo ? "Open the URL that the demo printed when it started, or paste it here."
      : "Run this command on the server. Then open the URL that it prints, or paste it here."),
    !isDemo && webCommand(config, needsSetup ? "--setup" : needsAdmin && "--admin"),
    !isDemo && !isForChange && !account && h("p", { key: "demo" }, "If this is the demo, use the URL that it printed instead."),
    isForChange && account?.is_secure && !account.has_password &&
      h("p", { key: "setup" }, "To sign in with a password instead, run the web command with --setup."),
    passwordField("token", needsSetup ? "Setup link or token" : "Token", 0, {}),
    account && !account.is_secure && insecureNote(),
  ], "Continue", buttons);
}
