// The Events view: the server's recent log, as sentences.

import { h, redraw } from "../dom.js";
import { clock, clockWithDay, day } from "../format.js";
import { describe, originOf, withoutRestatements } from "../parts/event_text.js";
import { resource } from "../resources.js";
import { table } from "../table.js";
import { badge, viewTitle, withCode } from "../widgets.js";
import { wrappable } from "../wrapping.js";

const LEVELS = { warning: ["warn", "Warning"], error: ["bad", "Error"], critical: ["bad", "Critical"] };
// Further search terms, by event or by the action of a reservation change
const SYNONYMS = { takeover: "failover", failover: "failed over", preempt: "preempted", preempt_and_abort: "preempted aborted" };
// The fields that a sentence may reword or shorten
const SEARCHED = ["event", "action", "initiator", "initiators", "by", "removed", "holder", "from", "to", "target"];
const COLUMNS = [
  { title: "Time", style: "time", cell: ({ time }) => h("time", { datetime: time }, h("span.wide", `${day(time)} ${clock(time)}`), h("span.narrow", clockWithDay(time, "\n"))) },
  { title: "Level", style: "wide slim", cell: (event) => badge(...badgeOf(event)) },
  { title: "Message", cell: (event) => [h("span", { class: `level-${levelOf(event)}` }, withCode(describe(event))), event.origin && h("div.soft", originOf(event))] },
  { title: "Event", style: "wider", cell: ({ event }) => h("code.soft", event) },
];

let hidesInfo = false;

const levelOf = ({ level, is_critical: isCritical }) => (isCritical ? "critical" : level);
const badgeOf = (event) => LEVELS[levelOf(event)] ?? ["", "Info"];
const shownTexts = (event) => [day(event.time), clock(event.time), badgeOf(event)[1], describe(event), originOf(event)];

export function eventsView({ status }) {
  // The status has only the latest events. The server keeps more.
  const first = status.events[0]?.number ?? 1;
  const stored = first > 1 ? resource("api/events", `${status.server.started} ${first}`).value?.events ?? [] : [];
  const events = withoutRestatements([...stored.filter(({ number }) => number < first), ...status.events])
    .filter(({ level }) => !hidesInfo || level in LEVELS).reverse();
  const choice = (text, value) =>
    h("button", { "aria-pressed": String(hidesInfo === value), onclick: () => { hidesInfo = value; redraw(); } }, text);
  const actions = h("div.segments", { role: "group", "aria-label": "Level" }, choice("All", false), choice("Warnings and errors", true));
  return [
    viewTitle("Events", { actions }),
    h("div.card", table("events", COLUMNS, events, {
      key: ({ number }) => number,
      search: (event) => [...shownTexts(event), SYNONYMS[event.event], SYNONYMS[event.action], ...SEARCHED.map((field) => event[field]?.toString())],
      searchLabel: "Search events",
      empty: hidesInfo ? "No warnings or errors." : "No events.",
    })),
  ];
}

// A compact list, newest first.
export function eventList(events) {
  if (!events.length) return h("p.soft", "No events.");
  return h("ol.events", events.map((event) => h("li", { key: event.number },
    h("time", { datetime: event.time }, clockWithDay(event.time, "\n")),
    h("span", { class: `level-${levelOf(event)}` }, wrappable(withCode(describe(event)))))).reverse());
}
