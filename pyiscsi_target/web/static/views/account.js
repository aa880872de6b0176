// The Account view: sign in, sign out and change the administrator password.

import { h } from "../dom.js";
import { Unauthorized, forgetCredentials, send, tokenRole } from "../feed.js";
import {
  account, insecureNote, loadAccount, newPasswordFields, newPasswordOf, passwordField, passwordForm, requestSignIn, signInForm, webCommand,
} from "../parts/sign_in.js";
import { href, route } from "../router.js";
import { panel, viewTitle } from "../widgets.js";

const PERSON = "M12 4a4 4 0 1 0 0 8 4 4 0 0 0 0-8zM4.5 20c1-6 14-6 15 0";

let isChanged = false; // the password was changed since the view was opened
addEventListener("hashchange", () => { isChanged = false; });

// The link in the header.
export function accountLink() {
  if (!account) return null;
  const text = account.has_password && account.is_secure && !account.is_signed_in ? "Sign in" : "Account";
  return h("a.account", { href: href("account"), onclick: loadAccount, "aria-current": route().view === "account" && "page" },
    h("svg.icon", { viewBox: "0 0 24 24", "aria-hidden": "true" }, h("path", { d: PERSON })), h("span", text));
}

export function accountView({ status }) {
  return [viewTitle("Account"), h("div.sign-in", sections(status.server.config))];
}

function sections(config) {
  if (!account) return h("p", "This server has no administrator password.");
  if (!account.is_secure) return panel("Password", null, insecureNote());
  if (!account.has_password) {
    return panel("Password", null,
      h("p", "No administrator password is set. To set one, run this command on the server and open the link that it prints."),
      webCommand(config, "--setup"));
  }
  if (!account.is_signed_in) {
    const isAdmin = tokenRole === "admin";
    return [
      isAdmin && panel("Admin token", null, h("p", { role: "status" }, "This tab has the admin token, so it can make changes.")),
      h("div.card", { key: "form" }, signInForm({ heading: (text) => h("h2", text), config, isForChange: !isAdmin, needsAdmin: true })),
    ];
  }
  return [
    panel("Sign-in", null, passwordForm("sign-out", signOut, [
      h("p", "You are signed in as the administrator, in all tabs of this browser."),
      h("label.check", h("input", { type: "checkbox", name: "everywhere" }), "Also sign out all other browsers"),
    ], "Sign out")),
    panel("Password", null, passwordForm("change", changePassword, [
      h("p.soft", "Changing the password signs out all other browsers."),
      passwordField("password", "Current password", 1),
      newPasswordFields(2),
      isChanged && h("p.changed", { key: "changed", role: "status" }, "The password was changed."),
    ], "Change password")),
  ];
}

async function signOut({ everywhere }) {
  try {
    await send("DELETE", `api/account/sign-ins?everywhere=${Boolean(everywhere)}`);
  } catch (error) {
    if (!(error instanceof Unauthorized)) throw error; // otherwise it has already ended
  }
  forgetCredentials();
  history.replaceState(null, "", href("overview"));
  location.reload(); // discard the data
}

async function changePassword(values) {
  isChanged = false;
  await requestSignIn("api/account/password", { password: values.password, new_password: newPasswordOf(values) });
  isChanged = true;
}
