// Commands to run on an initiator: to connect to a target, and to rescan after a change.

import { lines } from "../copy.js";
import { h, redraw } from "../dom.js";
import { list, sentence } from "../format.js";
import { configVersion } from "../model.js";
import { nameOf, shorten } from "../names.js";
import { resource } from "../resources.js";
import { account, passwordField, passwordForm, sendPassword } from "./sign_in.js";

const PLACEHOLDER = /(?<=-ChapSecret |\.password -v |%|PASSWORD=)SECRET\b/g;
const DISCOVERY = /^(New-IscsiTargetPortal|iscsiadm -m discoverydb) /; // it has a different secret

// By the inventory's `os`: its name, and what to do after the rescan of an expanded disk.
const SYSTEMS = {
  windows: ["Windows", "Then extend the volume on the node that owns the disk, in Disk Management or with Resize-Partition."],
  linux: ["Linux", "Then extend the partition and the file system."],
  esxi: ["VMware ESXi", "Then increase the capacity of the datastore."],
  qemu: ["QEMU", "Run block_resize in the QEMU monitor, or restart the virtual machine."],
};
const LIKELY = ["windows", "linux"]; // for initiators whose operating system is unknown

let selected = "Windows";
let revealing = null; // the `key` of the commands whose secret was requested, and later the `secrets`
addEventListener("hashchange", () => { revealing = null; });

// Whether an initiator can log in to the target.
export function isUsable(target) {
  return Boolean(target?.enabled && target.initiators?.length);
}

// `secret`: a CHAP secret to insert into the commands. A node's own is never inserted, because it would fail on the others.
export function connectCommands(status, target, { secret: given } = {}) {
  const key = `${target} ${configVersion(status)}`;
  const secret = given ?? (revealing?.key === key ? revealing.secrets?.find(({ initiator }) => !initiator)?.secret : undefined);
  const { value, error, isOutdated } = resource(`api/connect?${new URLSearchParams({ target, host: location.hostname })}`, configVersion(status));
  // Commands from before a change, such as enabling CHAP, would be copied and then fail.
  if (isOutdated) return error ? h("p.problem", sentence(error)) : h("p.soft", "Loading…");
  const systems = Map.groupBy(value.systems, ({ name }) => name);
  const inserts = /^[\w.-]+$/.test(secret ?? ""); // other secrets need different quoting in each shell
  const withSecret = (command) => (inserts && !DISCOVERY.test(command) ? command.replace(PLACEHOLDER, secret) : command);
  return h("div.connect",
    h("div.segments", { role: "group", "aria-label": "Operating system" }, [...systems.keys()].map((name) =>
      h("button", { type: "button", "aria-pressed": String(name === selected), onclick: () => { selected = name; redraw(); } }, name))),
    systems.get(selected).map(({ title, commands }) => [h("p.soft", shorten(title)), lines(commands.map(withSecret).join("\n"))]),
    value.notes.filter((note) => !(inserts && note === value.secret_note)).map((note) => h("p.soft", sentence(note))),
    !given && value.secret_note && revealSecret(target, key));
}

// Show the CHAP secrets again, after asking for the administrator password.
function revealSecret(target, key) {
  if (!(account?.is_signed_in && account.is_secure)) return null;
  const button = (text, next) => h("button", { type: "button", onclick: () => { revealing = next; redraw(); } }, text);
  if (revealing?.key !== key) return h("div.tools", button("Show secret", { key }));
  const drawSecret = ({ initiator, user, secret }) => [h("p.soft", `CHAP secret of ${initiator ? nameOf(initiator) : "the target"}, user "${user}"`), lines(secret)];
  if (revealing.secrets) return [revealing.secrets.map(drawSecret), h("div.tools", button("Hide secret", null))];
  const submit = async ({ password }) => {
    revealing = { key, ...await sendPassword("api/account/chap-secret", { target, password }) };
  };
  return h("div.sign-in", passwordForm("secret", submit, passwordField("password", "Administrator password", 0), "Show secret", button("Cancel", null)));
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
