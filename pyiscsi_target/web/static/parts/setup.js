// The first-run checklist, which leads from an empty server to connected initiators.

import { actionButton, canChange } from "../actions/buttons.js";
import { h, redraw } from "../dom.js";
import { count } from "../format.js";
import { nameOf } from "../names.js";
import { icon, link, links, panel } from "../widgets.js";
import { connectCommands } from "./connect.js";
import { addInitiatorButton } from "./lists.js";

// "open" from when the server is first seen unconfigured, until the user closes the checklist.
const STATE = "pyiscsi-target setup";

export function drawSetup({ status, targets, disks, initiators }) {
  const [target] = targets.values();
  const isUnconfigured = !target || (targets.size === 1 && (!target.luns.length || target.initiators?.length === 0));
  if (!target || (isUnconfigured && !sessionStorage.getItem(STATE))) sessionStorage.setItem(STATE, "open");
  if (!canChange() || sessionStorage.getItem(STATE) !== "open") return null;
  const about = { target: target?.name };
  const rules = target?.initiators ?? [];
  const connected = [...initiators.values()].filter((one) => one.sessions.length).map((one) => one.name);
  const hasChap = target?.chap_users.length > 0;
  const steps = [
    {
      title: "Create a target",
      isDone: Boolean(target),
      text: target ? link("targets", target.name) : "A target is the group of disks that your nodes connect to.",
      button: (isNext) => !target && actionButton("add-target", {}, { isMain: isNext }),
    },
    {
      title: "Add disks",
      isDone: target?.luns.length > 0,
      text: disks.size ? links("disks", disks.keys(), 6) : "A failover cluster needs a small quorum disk and one or more data disks.",
      button: (isNext) => target && actionButton("create-disk", about, { isMain: isNext }),
    },
    {
      title: "Allow your nodes",
      isDone: rules.length > 0,
      text: rules.length ? `${count(rules.length, "initiator")} allowed.` : "Access is denied by default. Enter each node's IQN, or the DNS name of a Windows node.",
      button: (isNext) => target && addInitiatorButton(target, isNext),
    },
    {
      title: "Enable CHAP (recommended)",
      isDone: hasChap,
      text: hasChap ? "Nodes must authenticate with the CHAP secret." : "Without CHAP, any host on the network can claim an allowed name.",
      button: (isNext) => target && !hasChap && actionButton("password", about,
        { label: "Enable CHAP", title: `Enable CHAP on target "${nameOf(target.name)}"`, isMain: isNext }),
    },
    {
      title: "Connect the nodes",
      isDone: connected.length > 0 && !status.missing.length,
      text: connected.length ? ["Connected: ", links("initiators", connected, 6)] : "Run the connection commands on each node.",
      more: rules.length > 0 && target.enabled && connectCommands(status, target.name),
    },
  ];
  const next = steps.find(({ isDone }) => !isDone);
  const close = () => { sessionStorage.setItem(STATE, "closed"); redraw(); };
  return panel("Set up shared storage",
    target && h("button", { onclick: close, class: steps.at(-1).isDone && "main" }, steps.at(-1).isDone ? "Finish setup" : "Hide"),
    h("ol.setup", steps.map((step, index) => h("li", { class: step.isDone ? "done" : step === next && "next" },
      h("span.step", step.isDone ? [icon("check"), h("span.unseen", "Done:")] : index + 1),
      h("div", h("h3", step.title), h("p.soft", step.text)),
      h("div.tools", step.button?.(step === next)),
      step.more))));
}
