// The theme follows the system until the user selects the other one.

import { h, redraw } from "./dom.js";

const KEY = "pyiscsi-target theme";
const system = matchMedia("(prefers-color-scheme: dark)");

const chosen = () => document.documentElement.dataset.theme;
const isDark = () => (chosen() ? chosen() === "dark" : system.matches);

function choose(theme) {
  if (theme === (system.matches ? "dark" : "light")) {
    delete document.documentElement.dataset.theme;
    localStorage.removeItem(KEY);
  } else {
    document.documentElement.dataset.theme = theme;
    localStorage.setItem(KEY, theme);
  }
}

choose(localStorage.getItem(KEY) ?? (system.matches ? "dark" : "light"));

export function themeSwitch(icon) {
  const onclick = () => { choose(isDark() ? "light" : "dark"); redraw(); };
  return h("button", { "aria-pressed": String(isDark()), "aria-label": "Dark theme", title: "Dark theme", onclick }, icon);
}
