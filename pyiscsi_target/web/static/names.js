// Short names of initiators and targets, as the server reports them: node1 for iqn.2026-11.example:node1.lab.example.

import { h, redraw } from "./dom.js";

let short = new Map();
let showsFull = false;

export function learn({ short_names: names = {} }) {
  short = new Map(Object.entries(names));
}

export function nameOf(name) {
  if (name === null) return "no new owner yet"; // in a failover
  return showsFull ? name : short.get(name) ?? name;
}

// Shorten the iSCSI names in a server message.
export function shorten(text) {
  return text.replace(/(iqn|eui|naa)\.[^\s,"]+/g, (word) => {
    const name = short.has(word) ? word : word.replace(/[.:;)]+$/, ""); // at the end of a sentence
    return short.has(name) ? nameOf(name) + word.slice(name.length) : word;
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
