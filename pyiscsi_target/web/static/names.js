// The names to show, as the server reports them: a target's display name, and an initiator's short name,
// such as node1 for iqn.2026-11.example:node1.lab.example.

import { h, redraw } from "./dom.js";

let short = new Map();
let displayed = new Map(); // of targets
let showsFull = false;

export function learn({ short_names: names = {} }, inventory) {
  short = new Map(Object.entries(names));
  const targets = inventory?.targets ?? [];
  const uses = new Map();
  for (const { display_name: shown } of targets) uses.set(shown, (uses.get(shown) ?? 0) + 1);
  // Targets that share a display name keep their short names, which are unique.
  const unique = targets.filter((target) => uses.get(target.display_name) === 1);
  displayed = new Map(unique.map((target) => [target.name, target.display_name]));
}

export function nameOf(name) {
  if (name === null) return "no new owner yet"; // in a failover
  return showsFull ? name : displayed.get(name) ?? short.get(name) ?? name;
}

// Shorten the iSCSI names in a server message.
export function shorten(text) {
  const hasCommand = text.includes("pyiscsi-target "); // in which a display name could need quotes
  return text.replace(/(iqn|eui|naa)\.[^\s,"]+/g, (word) => {
    const name = short.has(word) ? word : word.replace(/[.:;)]+$/, ""); // at the end of a sentence
    if (showsFull || !short.has(name)) return word;
    return (hasCommand ? short.get(name) : nameOf(name)) + word.slice(name.length);
  });
}

export function namesSwitch() {
  const onclick = () => { showsFull = !showsFull; redraw(); };
  return h("button", { "aria-pressed": String(showsFull), onclick }, "Full IQNs");
}

// Return the initiator name of a port such as "iqn.2026-11.example:node1,i,0x800000000001"
export function initiatorOf(port) {
  return port.split(",")[0];
}
