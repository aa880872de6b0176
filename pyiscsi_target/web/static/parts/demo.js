// The failover demo: two nodes, their shared disk, the event log, and buttons that inject failures.

import { h } from "../dom.js";
import { viewTitle } from "../widgets.js";
import { withWholeQuantities } from "../wrapping.js";

let wanted = new URLSearchParams(location.search).get("seed"); // the run that the URL specifies

// Ask for the run that the URL specifies. After that, keep the URL in sync with the current run.
export function followSeed({ demo }, change) {
  if (!demo) return;
  const seed = String(demo.seed);
  if (wanted !== null && wanted !== seed) {
    change("POST", "api/demo", { action: "open", seed: Number(wanted) });
  } else if (new URLSearchParams(location.search).get("seed") !== seed) {
    history.replaceState(null, "", `?seed=${seed}${location.hash}`);
  }
  wanted = null;
}

export function drawDemoTitle(demo) {
  return viewTitle("Failover demo", { subtitle: `Two simulated nodes share a disk over real iSCSI sessions. ${modeOf(demo)}` });
}

function modeOf({ seed, is_controlled: isControlled, actions, outcome }) {
  const isFinishing = actions.some(({ action, enabled }) => action === "finish" && !enabled);
  if (isFinishing) return "Finishing as soon as the cluster has recovered…";
  if (!isControlled) return `Seed ${seed}: this URL repeats the same run.`;
  return outcome ? `You controlled this run. "Run again" starts the planned failures of seed ${seed}.` : "Nothing fails until you press a button.";
}

export function drawDemo({ demo }, change) {
  if (!demo) return null;
  const { story } = demo;
  const [left, right] = demo.nodes;
  return h("section.demo", { "aria-label": "Demo cluster", key: "demo" },
    h("div.stage", node(left, demo), links(demo), node(right, demo)),
    buttons(demo, change),
    h("div.telling",
      h("div", demo.outcome ? summary(demo.outcome) : sentence(story.at(-1))),
      h("ol.story", { tabindex: 0, "aria-label": "Demo events, newest first" },
        story.map((step, number) => h("li", { class: `event-${step.type}`, key: number },
          h("span.after", `${step.at_s.toFixed(1)} s`), h("b", step.node), h("span", withWholeQuantities(step.text)))).reverse())));
}

// A button with the `disabled` attribute would lose the focus. When a run starts or ends, its buttons
// are replaced, and the focus moves to the first one that can be pressed.
function buttons({ actions }, change) {
  const focused = document.activeElement;
  if (focused?.matches(".demo button")) {
    queueMicrotask(() => { // after the page has been drawn
      if (!focused.isConnected) document.querySelector(".demo button:not([aria-disabled])")?.focus({ preventScroll: true });
    });
  }
  return h("div.actions", actions.map(({ action, label, enabled }) => {
    const isEnabledIn = ({ demo }) => demo?.actions.some((latest) => latest.action === action && latest.enabled);
    // A dimmed button is sent too, so that the server says why. A double click is one press.
    const onclick = (event) => event.detail < 2 && change("POST", "api/demo", { action }, isEnabledIn);
    return h("button", { key: action, name: action, "aria-disabled": !enabled && "true", onclick }, label);
  }));
}

function sentence(step) {
  if (!step) return h("p.told", "Starting…");
  return h("p", { class: `told event-${step.type}`, role: "status" }, h("b", `Node ${step.node} `), withWholeQuantities(step.text));
}

// The last line of an outcome is its verdict, which comes first because the rest can be longer than the screen.
function summary(outcome) {
  return [
    h("p.told", { role: "status" }, withWholeQuantities(outcome.at(-1))),
    h("div.outcome", outcome.slice(0, -1).map((line) => h("p", withWholeQuantities(line)))),
  ];
}

// Whether a node has lost power, as opposed to not having started yet.
function isOff({ has_power: hasPower, state }) {
  return !hasPower && state !== "off";
}

function styleOf(node, owner) {
  return isOff(node) ? "off" : node.name === owner ? "owner" : "";
}

function node(one, { owner, outcome }) {
  const { name, state, registered, last_record: record } = one;
  return h("div", { class: `player ${styleOf(one, owner)}` },
    h("h2", `Node ${name}`),
    h("p.state", outcome ? "stopped" : state),
    h("p.soft", registered ? "registered" : "not registered"),
    !outcome && h("p.soft", record === null ? "no record yet" : `record ${record}`));
}

// Draw what connects the nodes: the network that carries their heartbeats, and the disk.
function links({ owner, nodes, is_network_cut: isCut }) {
  const arm = (one) => h("span", { class: `arm ${isOff(one) ? "cut" : styleOf(one, owner)}` },
    isOff(one) && h("i.sign.cross"));
  const network = h("span", { class: `network ${isCut ? "cut" : ""}` },
    isCut && h("i.sign.cross"), isCut ? "Network disconnected" : "Heartbeat network");
  const wire = h("span", { class: `wire ${isCut ? "cut" : ""}` });
  return h("div.links",
    h("div.shared", wire, network, wire),
    h("div.shared", arm(nodes[0]), h("span.platter", owner ? `${owner} owns the disk` : "No owner"), arm(nodes[1])));
}
