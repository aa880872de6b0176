// Commands to run on an initiator: to connect to a target, and to rescan after a change.

import { lines } from "../copy.js";
import { h, redraw } from "../dom.js";
import { list, sentence } from "../format.js";
import { configVersion } from "../model.js";
import { nameOf } from "../names.js";
import { resource } from "../resources.js";

const PLACEHOLDER = /(?<=-ChapSecret |\.password -v |%|PASSWORD=)SECRET\b/g;

// By the inventory's `os`: its name, and what to do after the rescan of an expanded disk.
const SYSTEMS = {
  windows: ["Windows", "Then extend the volume on the node that owns the disk, in Disk Management or with Resize-Partition."],
  linux: ["Linux", "Then extend the partition and the file system."],
  esxi: ["VMware ESXi", "Then increase the capacity of the datastore."],
  qemu: ["QEMU", "Run block_resize in the QEMU monitor, or restart the virtual machine."],
};
const LIKELY = ["windows", "linux"]; // for initiators whose operating system is unknown

let selected = "Windows";

// `secret`: a CHAP secret to insert into the commands.
export function connectCommands(status, target, { secret } = {}) {
  const { value, error, isOutdated } = resource(`api/connect?${new URLSearchParams({ target, host: location.hostname })}`, configVersion(status));
  // Commands from before a change, such as enabling CHAP, would be copied and then fail.
  if (isOutdated) return error ? h("p.problem", sentence(error)) : h("p.soft", "Loading…");
  const { title, commands } = value.systems.find(({ name }) => name === selected);
  const inserts = /^[\w.-]+$/.test(secret ?? ""); // other secrets need different quoting in each shell
  const text = commands.join("\n");
  return h("div.connect",
    h("div.segments", { role: "group", "aria-label": "Operating system" }, value.systems.map(({ name }) =>
      h("button", { type: "button", "aria-pressed": String(name === selected), onclick: () => { selected = name; redraw(); } }, name))),
    h("p.soft", title),
    lines(inserts ? text.replace(PLACEHOLDER, secret) : text),
    value.notes.filter((note) => !(inserts && note.startsWith("SECRET "))).map((note) => h("p.soft", note)));
}

// The rescan command for each operating system among `initiators`.
export function rescanCommands(inventory, initiators, { isExpanded }) {
  if (!inventory) return null;
  const known = new Map(inventory.initiators.map(({ name, os }) => [name, os]));
  return Object.entries(SYSTEMS).map(([os, [title, next]]) => {
    const names = [...initiators].filter((name) => (known.get(name) ? known.get(name) === os : LIKELY.includes(os))).sort();
    const command = inventory.rescan_commands[os];
    if (!names.length || !(command || isExpanded)) return null;
    const shown = names.length > 4 ? [...names.slice(0, 3).map(nameOf), `${names.length - 3} more`] : names.map(nameOf);
    return h("div.rescan",
      h("h3", `Rescan on ${list(shown)} (${names.some((name) => known.get(name)) ? title : `if ${title}`})`),
      command && lines(command),
      isExpanded && h("p.soft", next));
  });
}
