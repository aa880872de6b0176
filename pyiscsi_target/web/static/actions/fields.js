// Describes the fields of an action's form. controls.js draws them, and values.js reads them.
//
// Besides its `name`, `label`, `hint`, `value` and `group`, a field can have:
//
//   options, checkBoxes, multiple, unit, suggestions   the kind of control; the default is a text field
//   switch         the values for `on` and `off`. If it `isGate`, off hides the rest of its group
//   offers         entries that buttons add to its list
//   isRow          the control is next to the label
//   mustChoose     none of its options is selected at first
//   isAlwaysSent   it is sent even if it was not edited

import { bytes, clock, dateTime, day } from "../format.js";
import { nameOf } from "../names.js";
import { BACKUP_CHOICES } from "./backup_fields.js";
import { notificationField } from "./notification_fields.js";
import { settingFields } from "./setting_fields.js";

const IS_LOCAL = /^(localhost|127\.[\d.]+|\[::1\])$/.test(location.hostname);
const IS_PRIVATE = IS_LOCAL || location.protocol === "https:";
const GIB = 1024 ** 3;
const REMOTE_SECRET = " Over HTTP, a generated secret is not shown to remote browsers, so you would have to read it on the server."
  + " A secret that you enter is sent unencrypted.";

function chapSwitch(isOn, hint) {
  return { switch: { on: "on", off: "off" }, value: isOn ? "on" : "off", isGate: true, hint };
}

// Return `name`, with a number appended if it is taken.
function freeName(name, taken) {
  let free = name;
  for (let number = 2; taken.includes(free); number += 1) free = `${name}${number}`;
  return free;
}

// Each target may belong to another cluster, so none is the default if the server has several.
function targetChoice(names, { targets }) {
  return { options: names.map((name) => [name, nameOf(name)]), mustChoose: Math.max(names.length, targets.size) > 1 };
}

// `value`: the option to select, if one is known to be right.
function optionalTargets(targets, model, value) {
  const { options, mustChoose } = targetChoice(Object.keys(targets), model);
  options.push(["", "None (map the disk later)"]);
  const choice = { options, flagIfEmpty: "no_target" };
  return options.some(([key]) => key === value) ? { ...choice, value } : { ...choice, mustChoose };
}

function mutualUser(subject, settings) {
  return subject.kind === "target" ? subject.mutual_chap_user : settings.discovery_mutual_user;
}

// One row for each value of `FormField.choices` in `admin/actions`. A row takes the object that the
// action is about (with the page's `model`), the response of GET /api/actions and the field. It returns
// more properties for the field, or false to omit the field.
// For a field that takes a list, it can also return one drop-down list for each entry.
const CHOICES = {
  // A new disk's image is named after it, so the name of an unattached image is taken too.
  "new disk": ({ disk, model }, { images = [] }, { example }) => {
    const imageNames = images.map((path) => path.split(/[\\/]/).at(-1).replace(/\.\w+$/, ""));
    return { placeholder: freeName(disk ? `${disk}-copy` : example, [...model.disks.keys(), ...imageNames]) };
  },

  "new target": ({ model }, _, { example }) => ({ placeholder: freeName(example, [...model.targets.keys()].map(nameOf)) }),

  "new notification": (_, { notifications = {} }, { example }) => ({ placeholder: freeName(example, Object.keys(notifications)) }),

  "larger size": ({ size_bytes: size }) => size > 0 ? { placeholder: `${Math.ceil((2 * size) / GIB)} GiB` } : {},

  "images": (_, { images }) => ({ suggestions: images, placeholder: images[0] }),

  "discs": (_, { images }) => ({ suggestions: images.filter((name) => /\.iso$/i.test(name)), flagIfEmpty: "eject" }),

  "device types": () => ({ options: [["", "Disk"], ["true", "DVD drive (for an ISO file)"]] }),

  "targets": ({ model }, { targets }) => Object.keys(targets).length > 1 && targetChoice(Object.keys(targets), model),

  "optional targets": ({ model, formerTarget }, { targets }) => optionalTargets(targets, model, formerTarget),

  "clone targets": ({ model }, { targets }) => optionalTargets(targets, model, ""),

  "other targets": ({ model, otherTargets }) => targetChoice(otherTargets, model),

  "unmapped disks": ({ model, otherDisks }) => ({
    options: otherDisks.map((name) => [name, name]),
    mustChoose: otherDisks.length > 1 || model.targets.size > 1, // a disk may belong to another cluster
  }),

  // The name is unknown if the inventory has failed, or does not have a new target yet.
  "display name": ({ display_name: value }) => ({ value, required: value !== undefined }),

  "iqn": ({ name }) => ({ value: name, required: true, hint: "If you change it, initiators must discover the target again." }),

  "description": ({ description }) => ({ value: description ?? "", required: false, sendsEmpty: true }),

  "initiators": ({ model, target }) => ({
    offers: model.status.alerts.filter((alert) => !target || !alert.target || alert.target === target)
      .flatMap(({ actions }) => actions ?? []).filter(({ action }) => action === "admit").map((remedy) => remedy.arguments.initiator),
    hint: "One per line: an IQN, the DNS name of a Windows node, an IP address or a network.",
    placeholder: "node1.example.com\nnode2.example.com",
  }),

  "directories": (_, { directories }) => directories?.length > 0 && {
    options: directories.map(({ path, free_bytes: free }) => [path, `${free === null ? "Unavailable" : `${bytes(free)} free`}: ${path}`]),
  },

  "confirmation": ({ name }) => ({ required: true, hint: `All data on disk "${name}" will be lost. This cannot be undone.` }),

  // The default names no LUN, because other disks that are not ready would then be only a warning.
  "luns": ({ luns }) => luns.length > 1 && {
    options: [["", "The first disk"], ...luns.map(({ lun, disk }) => [String(lun), `LUN ${lun}: ${disk}`])],
    hint: "This disk is tested, but writes are not. The others are only asked whether they are ready.",
  },

  "snapshots": (_, { snapshots }) => ({
    options: snapshots.map(({ name, taken }) => [name, `${name}, ${dateTime(taken)}`]),
    none: "This disk has no snapshots.",
  }),

  "preview switch": () => false, // dialog.js shows it with the preview

  ...BACKUP_CHOICES,

  "new snapshot": () => ({
    value: `${day(Date.now())}-${clock(Date.now()).replaceAll(":", "")}`,
    onfocus: ({ target }) => target.select(), // so that typing replaces the suggestion
    pattern: "[A-Za-z0-9][A-Za-z0-9._\\-]{0,63}",
    hint: "Up to 64 letters, digits, dots, hyphens and underscores.",
  }),

  "secret": () => ({
    type: "password",
    autocomplete: "new-password",
    placeholder: null,
    hint: `Windows requires 12 to 16 characters.${IS_PRIVATE ? "" : REMOTE_SECRET}`,
  }),

  "chap": (_, { discovery_users: users }) => chapSwitch(users.length > 0, "Initiators need a secret to list the targets."),

  "chap user": (_, { discovery_users: users }) => ({ placeholder: users.join(", ") || "initiator" }),

  "mutual chap": (subject, settings) => chapSwitch(mutualUser(subject, settings), "The server also authenticates itself."),

  "mutual user": (subject, settings) => ({ placeholder: mutualUser(subject, settings) ?? "target" }),

  // Not a password field, because browsers would take a form with several for one that changes a password.
  "chosen secret": () => ({
    class: "masked",
    placeholder: "No change",
    hint: `Windows requires 12 to 16 characters.${IS_PRIVATE ? "" : " Over HTTP, it is sent unencrypted."}`,
  }),

  "notification": (subject, choices, field) => notificationField(field, subject, choices, IS_PRIVATE),

  "passwords": ({ target }, { targets }) => {
    const many = targets[target];
    const options = [
      ["kept", "Add a secret and keep the old one"],
      many === 1 ? ["replaced", "Replace the secret now"] : ["dropped", "Remove all but the newest secret"],
      ["removed", "Turn CHAP off"],
    ];
    return many > 0 && { label: "Change", options };
  },
};
const FROM_SERVER = ["new disk", "new notification", "images", "discs", "directories", "targets", "optional targets", "clone targets", "passwords", "backup folder", "job destination", "notification", "recovery directories"];

// Return the path of the choices that this form needs, or null if it needs none.
export function neededChoices({ fields }, about) {
  const { disk, name: target, initiator } = about;
  if (fields.some(({ choices }) => choices === "settings")) {
    return `api/settings?${new URLSearchParams(Object.entries({ disk, target, initiator }).filter(([, value]) => value))}`;
  }
  const kinds = fields.filter(({ name }) => !(name in about)).map(({ choices }) => choices);
  if (kinds.includes("snapshots")) return `api/actions?${new URLSearchParams({ disk })}`;
  return kinds.some((kind) => FROM_SERVER.includes(kind)) ? "api/actions" : null;
}

// Return the fields that the user must fill in: those that are not in `about`. If it has `set`, they
// are the settings alone, and if it has an empty secret, that alone.
export function fieldsOf(form, about, subject, choices) {
  if (about.chap === "off") return [];
  if (about.set) return settingFields(choices, about);
  const secret = form.fields.find(({ name, choices: kind }) => kind === "chosen secret" && about[name] === "");
  if (secret) return [{ name: secret.name, label: secret.label, ...CHOICES[secret.choices](), required: true, placeholder: null }];
  const fields = form.fields.filter(({ name }) => !(name in about)).flatMap((field) => {
    if (field.choices === "settings") return settingFields(choices, about).filter(({ setting }) => form.fields.every(({ name }) => name !== setting.key));
    const more = CHOICES[field.choices]?.(subject, choices, field) ?? {};
    if (Array.isArray(more)) return more.map((one, index) => ({ ...one, name: `${field.name}-${index}`, entryOf: field.name }));
    const { name, label, example: placeholder, required, multiple, options, advanced, group, unit } = field;
    const isAlwaysSent = required && more.value === undefined; // it identifies what is edited
    const isRow = Boolean(group);
    const mustChoose = form.destructive && required && !multiple && more.options?.length > 1;
    return more ? [{ name, label: filled(label, subject), placeholder, required, multiple, options, advanced, group, unit, isRow, mustChoose, isAlwaysSent, ...more }] : [];
  });
  // The first group of settings, which is the most used, precedes the groups of the action's own fields.
  const firstGroup = fields.find(({ setting }) => setting)?.group;
  const isLater = ({ group }) => Boolean(group) && group !== firstGroup;
  return fields.toSorted((a, b) => isLater(a) - isLater(b));
}

// Return the fields that apply to a request. One with a `variant` depends on the field that `isSelector`.
export function shownFields(fields, request) {
  const selector = fields.find(({ isSelector }) => isSelector);
  const selected = request[selector?.name] ?? selector?.value;
  return fields.flatMap(({ variant, isSelector, testFlag, ...field }) => {
    const more = variant?.(selected) ?? {};
    if (!more) return [];
    const shown = { ...field, ...more };
    if (selector && !isSelector) shown.key = `${field.name} ${selected}`; // another choice gets new controls
    return [shown.advanced ? { ...shown, group: "Advanced" } : shown];
  });
}

// Replace placeholders such as `{size_bytes}` with the subject's values.
export function filled(text, subject) {
  return text.replace(/\{(\w+)\}/g, (_, key) => (key.endsWith("bytes") ? bytes(subject[key]) : subject[key]));
}
