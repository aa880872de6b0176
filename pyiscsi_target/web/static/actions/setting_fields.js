// The fields for the settings of the server, a disk or a target, generated from GET /api/settings.

import { withCode } from "../widgets.js";

const NAMES = { true: "On", false: "Off" };
const EFFECTS = { reopens: " A change reopens the disk.", restarts: " A change requires a restart." };

export const settingText = ({ values }) => values.map((one) => NAMES[one] ?? one).join(", ");

// `about.set` has the settings that a remedy suggests, with or without values. They come first.
export function settingFields(settings, about) {
  const isSuggested = ({ key }) => (about.set ?? []).some((one) => one.split("=")[0] === key);
  return settings.toSorted((a, b) => isSuggested(b) - isSuggested(a)).map((setting) => {
    const { key, label, choices, is_default: isDefault, why_not_in_web_ui: why } = setting;
    const current = isDefault ? [] : setting.values;
    const fallback = isDefault && setting.values.length ? `Default (${settingText(setting)})` : "Default";
    return {
      name: `setting-${key}`,
      setting: { key, current, isSuggested: isSuggested(setting) },
      label: label ?? key,
      advanced: !label && !isSuggested(setting),
      hint: withCode(`${setting.description}${why ? ` Only a command on the server can change this, because ${why}.` : EFFECTS[setting.effect] ?? ""}`),
      options: choices.length > 0 && [["", fallback], ...choices.map((one) => [one, NAMES[one] ?? one])],
      multiple: setting.is_list,
      placeholder: fallback === "Default" && setting.example && !why ? `For example, ${setting.example}` : fallback,
      disabled: Boolean(why),
    };
  });
}

// Return what a field shows: its value in the `request`, or else the current one.
export function settingValue({ setting: { key, current }, multiple }, { set = [], reset = [] }) {
  const given = set.filter((one) => one.startsWith(`${key}=`)).map((one) => one.slice(key.length + 1));
  const values = given.length || reset.includes(key) ? given : current;
  return multiple ? values : values[0] ?? "";
}

// Return the request fields for the settings that the user has changed. An empty one is reset.
export function changedSettings(data, fields) {
  const request = { set: [], reset: [] };
  for (const { name, setting: { key, current, isSuggested } } of fields.filter(({ disabled }) => !disabled)) {
    const values = data.get(name).split("\n").map((line) => line.trim()).filter(Boolean);
    const shown = current.map((one) => one.replace(/[\r\n]/g, "").trim()); // an input drops line breaks
    if (!isSuggested && values.join("\n") === shown.join("\n")) continue;
    if (values.length) request.set.push(...values.map((one) => `${key}=${one}`));
    else request.reset.push(key);
  }
  return request;
}
