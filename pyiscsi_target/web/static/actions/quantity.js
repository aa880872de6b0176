// A number with a unit. For sizes and throughputs, the user chooses the unit.

import { h } from "../dom.js";

const POWERS = ["B", "KiB", "MiB", "GiB", "TiB"];
const SCALES = {
  size: { units: POWERS, usual: "GiB" },
  throughput: { units: ["KiB/s", "MiB/s", "GiB/s"], usual: "MiB/s" },
};

// Split "10 GiB" into its parts. A number of bytes gets the largest unit that keeps it exact.
function split(text) {
  const [, number, unit] = /^([\d.,]+)\s*([a-z/]*)$/i.exec(text) ?? [];
  if (unit) return { number, unit };
  if (!/^[1-9]\d{0,14}$/.test(text)) return { number: text };
  const power = POWERS.findLastIndex((_, index) => number % 1024 ** index === 0);
  return { number: String(number / 1024 ** power), unit: POWERS[power] };
}

// `input`: the attributes of the text field, whose `value` and `placeholder` may include a unit.
export function drawQuantity(kind, input) {
  const scale = SCALES[kind];
  if (!scale) {
    const id = `${input.id}-unit`;
    const description = `${id} ${input["aria-describedby"] ?? ""}`;
    return h("div.quantity", h("input", { ...input, inputmode: "decimal", "aria-describedby": description }), h("span", { id }, kind));
  }
  const value = split(input.value ?? "");
  const example = split(input.placeholder ?? "");
  const chosen = value.unit ?? example.unit ?? scale.usual;
  const units = new Set([...scale.units, chosen]); // the config may use another, such as GB
  return h("div.quantity",
    h("input", { ...input, inputmode: "decimal", value: value.number, placeholder: example.number, onchange: selectTypedUnit }),
    h("select", { name: `${input.name}-unit`, "aria-label": "Unit", "aria-describedby": `${input.id}-label`, "data-initial": chosen },
      [...units].map((unit) => h("option", { key: unit, selected: unit === chosen }, unit))));
}

// Select the units that the form first showed.
export function resetUnits(form) {
  for (const select of form.querySelectorAll(".quantity select")) select.value = select.dataset.initial;
}

function selectTypedUnit({ target: input }) {
  const select = input.nextSibling;
  const { number, unit } = split(input.value.trim());
  if (!/[a-z]/i.test(input.value) || ![...select.options].some(({ value }) => value === unit)) return;
  input.value = number;
  select.value = unit;
}

// Return the entered quantity. A unit that was typed takes precedence, and zero needs none.
export function quantityOf(data, name) {
  const text = data.get(name).trim();
  const unit = data.get(`${name}-unit`);
  const isBareNumber = text !== "" && text !== "0" && !/[a-z]/i.test(text);
  return unit && isBareNumber ? `${text} ${unit}` : text;
}
