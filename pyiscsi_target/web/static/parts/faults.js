// Fault injection: the active faults, and a form to add one if the server allows it.

import { h, redraw } from "../dom.js";
import { count } from "../format.js";
import { nameOf } from "../names.js";
import { panel } from "../widgets.js";

const KINDS = {
  latency: ["Added latency", {}],
  medium: ["Bad blocks (MEDIUM ERROR)", { error: "medium" }],
  hardware: ["Disk failure (HARDWARE ERROR)", { error: "hardware" }],
  "not-ready": ["Disk unavailable (NOT READY)", { error: "not-ready" }],
  busy: ["Disk busy (BUSY)", { error: "busy" }],
  "task-set-full": ["Queue full (TASK SET FULL)", { error: "task-set-full" }],
  full: ["Out of space (writes fail)", { error: "full" }],
  stall: ["Stall (commands never complete)", { stall: true }],
  freeze: ["Node power failure", { freeze: true }],
  drop: ["Drop connections", null],
  corrupt: ["Corrupt one data digest", null],
};
const ONE_SHOT = { drop: ["DELETE", "api/sessions"], corrupt: ["POST", "api/corrupt"] };

let kind = "latency"; // selected in the form

export function drawFaults(status, change) {
  const { faults, allows_faults: isAllowed } = status;
  if (!isAllowed && faults.length === 0) return null;
  const end = (number) => change("DELETE", `api/faults/${number}`);
  return panel("Fault injection", null,
    h("ul.faults", faults.map((fault) => h("li", { key: fault.fault },
      h("p", `${fault.fault}: ${describeFault(fault)} `,
        h("span.soft", `(${count(fault.commands, "command")} affected)`)),
      isAllowed && h("button", { onclick: () => end(fault.fault) }, "Clear")))),
    isAllowed && form(status, change));
}

export function describeFault({ fault, commands, disk, initiator, duration, freeze, stall, ...options }) {
  return [
    freeze && "power failure",
    stall && "stall",
    ...Object.entries(options).map(([name, value]) => `${name} ${value}`),
    disk && `disk "${disk}"`,
    initiator && nameOf(initiator),
    duration && `for ${duration}`,
  ].filter(Boolean).join(", ");
}

function form(status, change) {
  const connected = status.sessions.map((session) => session.initiator);
  const nodes = [...new Set([...connected, ...status.missing])].sort();
  const onsubmit = (event) => {
    event.preventDefault();
    const given = [...new FormData(event.target)].filter(([, value]) => value);
    const [method, path] = ONE_SHOT[kind] ?? [];
    if (method) change(method, `${path}?${new URLSearchParams(given)}`);
    else change("POST", "api/faults", { ...KINDS[kind][1], ...Object.fromEntries(given) });
  };
  const anyNode = kind === "freeze" ? [] : [["", "All initiators"]];
  const onchange = (event) => {
    kind = event.target.value;
    redraw();
  };
  return h("form.fault-form", { onsubmit },
    field("Fault type", h("select", { onchange },
      options(Object.entries(KINDS).map(([id, [text]]) => [id, text])))),
    kind === "latency" && field("Latency", h("input", { name: "latency", value: "200ms", size: 6 })),
    kind !== "freeze" && !ONE_SHOT[kind] && field("Disk", h("select", { name: "disk" },
      options([["", "All disks"], ...status.disks.map(({ name }) => [name, name])]))),
    field("Initiator", h("select", { name: "initiator" },
      options([...anyNode, ...nodes.map((node) => [node, nameOf(node)])]))),
    !ONE_SHOT[kind] && field("Duration", h("input", { name: "duration", value: "30s", size: 6 })),
    h("button.main", "Inject fault"));
}

function field(text, input) {
  return h("label", { key: text }, h("span", text), input);
}

// The keys preserve the selection when initiators connect or disconnect.
function options(all) {
  return all.map(([value, text]) => h("option", { value, key: value }, text));
}
