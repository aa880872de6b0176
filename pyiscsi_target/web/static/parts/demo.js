// The failover demo: two nodes, their shared disk, the event log, and buttons that inject failures.

import { h } from "../dom.js";
import { viewTitle } from "../widgets.js";
import { withWholeQuantities } from "../wrapping.js";

let wanted = new URLSearchParams(location.search).get("seed"); // the run that the URL specifies

// Start the run that the URL specifies. After that, keep the URL in sync with the current run.
export function followSeed({ demo }, change) {
  if (!demo) return;
  const seed = String(demo.seed);
  if (wanted !== null && wanted !== seed) {
    change("POST", "api/demo", { action: "again", seed: Number(wanted) });
  } else if (new URLSearchParams(location.search).get("seed") !== seed) {
    history.replaceState(null, "", `?seed=${seed}${location.hash}`);
  }
  wanted = null;
}

export function drawDemoTitle({ seed }) {
  return viewTitle("Failover demo", {
    subtitle: `Two simulated nodes share a disk over real iSCSI sessions. Seed ${seed}: this URL repeats the same run.`,
  });
}

export function drawDemo({ demo }, change) {
  if (!demo) return null;
  const { story } = demo;
  const [left, right] = demo.nodes;
  return h("section.demo", { "aria-label": "Demo cluster", key: "demo" },
    h("div.stage", node(left, demo), disk(demo), node(right, demo)),
    h("div.actions", demo.actions.map(({ action, label, enabled }) =>
      h("button", { disabled: !enabled, onclick: () => change("POST", "api/demo", { action }) }, label))),
    h("div.telling",
      h("div",
        sentence(story.at(-1)),
        demo.outcome && h("div.outcome", demo.outcome.map((line) => h("p", withWholeQuantities(line))))),
      h("ol.story", { tabindex: 0, "aria-label": "Demo events, newest first" },
        story.map((step, number) => h("li", { class: `event-${step.type}`, key: number },
          h("span.after", `${step.at_s.toFixed(1)} s`), h("b", step.node), h("span", withWholeQuantities(step.text)))).reverse())));
}

function sentence(step) {
  if (!step) return h("p.told", "Starting…");
  return h("p", { class: `told event-${step.type}`, role: "status" }, h("b", `Node ${step.node} `), withWholeQuantities(step.text));
}

// Whether a node has lost power, as opposed to not having started yet.
function isOff({ has_power: hasPower, state }) {
  return !hasPower && state !== "off";
}

function styleOf(node, owner) {
  return isOff(node) ? "off" : node.name === owner ? "owner" : "";
}

function node(one, { owner }) {
  const { name, state, registered, last_record: record } = one;
  return h("div", { class: `player ${styleOf(one, owner)}` },
    h("h2", `Node ${name}`),
    h("p.state", state),
    h("p.soft", registered ? "registered" : "not registered"),
    h("p.soft", record === null ? "no record yet" : `record ${record}`));
}

function disk({ owner, nodes }) {
  const arm = (one) => h("span", { class: `arm ${isOff(one) ? "cut" : styleOf(one, owner)}` },
    isOff(one) && h("i.sign.cross"));
  return h("div.shared",
    arm(nodes[0]), h("span.platter", owner ? `${owner} owns the disk` : "No owner"), arm(nodes[1]));
}
