// Draws the fields that fields.js describes.

import { h } from "../dom.js";
import { sentence } from "../format.js";
import { drawQuantity } from "./quantity.js";

const OPEN_FIELDS = 6; // groups start collapsed once a form shows this many fields
const INPUT_ATTRIBUTES = ["type", "class", "placeholder", "required", "pattern", "min", "max", "autocomplete", "onfocus"];

// Draw a dialog's fields in their groups. A group is open if any of its fields `isEdited`.
export function drawFields(fields) {
  const groups = Map.groupBy(fields, ({ group }) => group || "");
  const ungrouped = groups.get("") ?? [];
  const focused = fields.find(({ isSuggested }) => isSuggested) ?? ungrouped[0] ?? fields[0];
  const drawAll = (members) => members.map((field) => drawField(field, field === focused ? 0 : null));
  if (groups.size === 1) return drawAll(fields);
  groups.delete("");
  let shown = ungrouped.length;
  const sections = [...groups].map(([title, members]) => {
    const isFirst = shown === 0;
    shown += members.length;
    const fits = shown <= OPEN_FIELDS && !members[0].advanced;
    const open = isFirst || fits || members.some(({ isEdited }) => isEdited);
    return h("details.group", { key: title, open }, h("summary", title), h("div", drawAll(members)));
  });
  return [drawAll(ungrouped), h("div.groups", { key: "groups" }, sections)];
}

// Open the group of a control, and move the focus to it.
export function reveal(control) {
  control.closest(".group")?.setAttribute("open", "");
  control.focus();
  control.scrollIntoView({ block: "center" });
}

// The field with `index` 0 gets the focus. `scope` distinguishes the forms that are shown together.
export function drawField(field, index, scope = "field") {
  const { name, label, hint, error } = field;
  const id = `${scope}-${name}`;
  const description = [error && `${id}-error`, hint && `${id}-hint`].filter(Boolean).join(" ") || null;
  const notes = [drawHint(field, id), error && h("p.problem", { id: `${id}-error`, role: "alert" }, errorText(field))];
  if (field.checkBoxes) {
    return h("fieldset.field", { key: name, "aria-describedby": description }, h("legend", label), drawCheckBoxes(field), notes);
  }
  const common = { id, name, autofocus: index === 0, "aria-describedby": description, "aria-invalid": error && "true" };
  const classes = ["field", (field.isRow || field.switch) && "row", field.isGate && "gate"];
  return h("div", { key: field.key ?? name, class: classes.filter(Boolean).join(" ") },
    h("label", { for: id, id: `${id}-label` }, label, isOptional(field) && h("span.soft", " (optional)")),
    drawControl(field, common),
    field.offers?.length > 0 && h("div.offers", h("span.soft", "Recently denied:"), [...new Set(field.offers)].map(drawOffer)),
    notes);
}

function drawOffer(entry) {
  const addTo = (list) => { list.value = `${list.value}\n${entry}`.trim(); };
  return h("button", { type: "button", onclick: ({ target }) => addTo(target.parentNode.previousSibling) }, `Add ${entry}`);
}

function isOptional({ options, switch: states, isRow, required, label }) {
  return !(options || states || isRow || required || label.includes("("));
}

function errorText({ label, error, multiple }) {
  const subject = label.replace(/ \(.*/, "");
  return sentence(multiple ? `${subject}: ${error}` : `${subject} ${error}`);
}

function drawHint({ hint, details }, id) {
  if (details) return h("details.help.soft", h("summary", { id: `${id}-hint` }, hint), details);
  return hint && h("p.soft", { id: `${id}-hint` }, hint);
}

function drawCheckBoxes({ name, options, value }) {
  // The option for an empty list, such as "daily", needs no box.
  return h("div.boxes", options.filter(([key]) => key !== "daily").map(([key, title]) =>
    h("label.check", { key }, h("input", { type: "checkbox", name, value: key, checked: value.includes(key) }), title)));
}

function drawControl(field, common) {
  const { value, options, suggestions } = field;
  if (field.switch) return h("input", { ...common, type: "checkbox", role: "switch", checked: value === field.switch.on });
  if (options) {
    const selected = value === null ? "" : value;
    return h("select", { ...common, required: field.mustChoose },
      field.mustChoose && h("option", { value: "" }, "Choose…"),
      options.map(([key, title]) => h("option", { value: key, key, selected: key === selected }, title)));
  }
  const given = Object.entries(field).filter(([key]) => INPUT_ATTRIBUTES.includes(key));
  const text = { ...common, autocomplete: "off", autocapitalize: "off", spellcheck: "false", ...Object.fromEntries(given) };
  if (field.multiple) return h("textarea", { ...text, rows: field.isRow ? 2 : 3 }, value?.join("\n"));
  if (field.unit) return drawQuantity(field.unit, { ...text, value });
  const list = suggestions && `${common.id}-list`;
  return [
    h("input", { ...text, value, list }),
    suggestions && h("datalist", { id: list }, suggestions.map((key) => h("option", { value: key, key }))),
  ];
}
