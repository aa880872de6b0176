// The latest failover of each disk, a selector for earlier ones, and "Save as HTML".

import { draw, h, redraw } from "../dom.js";
import { clock, clockWithDay, day, zone } from "../format.js";
import { nameOf } from "../names.js";
import { panel } from "../widgets.js";
import { drawTimeline, headlineOf, isInProgress, startOf } from "./timeline.js";

const FEW = 3; // disks shown initially; many can fail over together

let showsAll = false;
const chosen = new Map(); // by the `idOf` a disk's latest failover: the start of the one that is shown instead
const superseded = new Map(); // by disk: the start of its latest failover when it was last restored or changed hands

const idOf = (failover) => `${failover.disk} ${startOf(failover)}`;

export function anyInProgress(status, now) {
  return lastOfEachDisk(status).some((failover) => isInProgress(failover, now));
}

function lastOfEachDisk(status) {
  const last = new Map(status.failovers.map((failover) => [failover.disk, failover]));
  return [...last.values()].sort((a, b) => startOf(b) - startOf(a));
}

// Whether a failover is possible, because several nodes share a disk.
function sharesDisks({ disks, sessions, failovers }) {
  const users = new Map();
  for (const { initiator, known_luns: luns } of sessions) {
    for (const { disk } of luns) users.set(disk, (users.get(disk) ?? initiator) === initiator && initiator);
  }
  return failovers.length > 0 || [...users.values()].includes(false)
    || disks.some((disk) => disk.reservations.registrations.length > 0);
}

// Whether the figure of a completed failover would be mistaken for that of the next one.
export function isOutdated(failover, disk, { events }) {
  if (!disk || failover.to === null) return false;
  const latest = events.findLast(({ event, disk: name, disks = name }) =>
    ["takeover", "snapshot_restored"].includes(event) && disks.split(", ").includes(disk.name));
  const hasChangedHands = events.some((event) => event.disk === disk.name && isHandoverAfter(failover, event));
  if (latest?.event === "snapshot_restored" || hasChangedHands) superseded.set(disk.name, startOf(failover));
  const isLost = (owner) => !disk.users.has(owner) || disk.silentOwners.includes(owner);
  const isOrphaned = disk.users.size > 0 && disk.owners.length > 0 && disk.owners.every(isLost);
  const isUndone = disk.owners.includes(failover.from) && !disk.owners.includes(failover.to); // as by a restore
  // A host can also take over by only writing, and then there is no reservation to release.
  const isReleased = !disk.owners.length && failover.steps.some(({ step }) => ["preempted", "reserved"].includes(step));
  return isOrphaned || isUndone || isReleased || superseded.get(disk.name) === startOf(failover);
}

// Whether an event has given the disk to another host since a failover. That need not be a failover itself.
function isHandoverAfter({ to, steps }, { event, time, action, effect, by }) {
  const isReserving = event === "reservation_changed" && (action === "reserve" || effect === "reserved");
  return isReserving && by !== to && Date.parse(time) > Date.parse(steps.at(-1).time);
}

export function drawFailovers({ status, disks: byName, now }) {
  if (!sharesDisks(status)) return null;
  const disks = lastOfEachDisk(status);
  const onclick = () => { showsAll = !showsAll; redraw(); };
  return panel("Failovers",
    disks.length > FEW && h("button", { onclick }, showsAll ? "Show fewer" : `Show all ${disks.length}`),
    status.failovers.length === 0 && h("p.soft", "No failovers have been recorded."),
    disks.slice(0, showsAll ? undefined : FEW).map((last, index) => {
      const all = status.failovers.filter((one) => one.disk === last.disk).reverse();
      const shown = all.find((one) => startOf(one) === chosen.get(idOf(last))) ?? last;
      const open = index === 0 && !isOutdated(last, byName.get(last.disk), status);
      return h("details.failover", { key: last.disk, open },
        h("summary",
          h("h3", last.disk),
          h("span", `${nameOf(shown.from)} → ${nameOf(shown.to)}`),
          h("span.soft", clockWithDay(startOf(shown))),
          h("b.last", outcomeOf(shown, now))),
        drawTimeline(shown, now),
        h("div.tools",
          all.length > 1 && choice(all, shown, now),
          h("button", { onclick: () => save(shown, status) }, "Save as HTML")));
    }));
}

function outcomeOf(failover, now) {
  const headline = headlineOf(failover, now);
  return failover.is_move && failover.to !== null ? `Moved, ${headline}` : headline;
}

function choice(all, shown, now) {
  const onchange = (event) => {
    chosen.set(idOf(all[0]), startOf(all[event.target.selectedIndex]));
    redraw();
  };
  return h("label", "Failover: ", h("select", { onchange }, all.map((one, index) =>
    h("option", { selected: one === shown }, `${index === 0 ? "Latest, " : ""}${clockWithDay(startOf(one))}, ${outcomeOf(one, now)}`))));
}

// Download the timeline as a self-contained HTML file.
function save(failover, status) {
  const { disk, from, to } = failover;
  const start = startOf(failover);
  const title = `${failover.is_move ? "Move" : "Failover"} of disk "${disk}"`;
  const page = document.createElement("html");
  page.lang = "en";
  draw(page,
    h("head",
      h("meta", { charset: "utf-8" }),
      h("meta", { name: "viewport", content: "width=device-width" }),
      h("title", title),
      h("style", ["theme.css", "timeline.css"].map(styleSheet))),
    h("body", h("main.saved",
      h("h1", title),
      h("p.way", `${nameOf(from)} → ${nameOf(to)}, ${day(start)} ${clock(start)} ${zone(start)}`),
      drawTimeline(failover, Date.parse(status.time)),
      h("dl",
        [from, to].filter(Boolean).map((name) => h("div", h("dt", nameOf(name)), h("dd", name))),
        h("div", h("dt", "Server"), h("dd", `pyiscsi-target ${status.server.version}`))))));
  const html = `<!doctype html>\n${page.outerHTML}\n`;
  const link = document.createElement("a");
  link.href = URL.createObjectURL(new Blob([html], { type: "text/html" }));
  link.download = `failover-${disk}-${day(start)}-${clock(start).replaceAll(":", "")}.html`;
  link.click();
  setTimeout(() => URL.revokeObjectURL(link.href), 60000); // after the download has read it
}

function styleSheet(name) {
  const sheet = [...document.styleSheets].find((one) => one.href?.endsWith(name));
  return [...sheet.cssRules].map((rule) => rule.cssText).join("\n");
}
