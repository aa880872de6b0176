// The IOPS, throughput and latency graphs. The lines are SVG, and the labels are HTML so that they do
// not scale.
//
// The pointer or the arrow keys select a time, and all three graphs then show their values at that time.

import { draw, h } from "../dom.js";
import { bytes, clock, day, latency, number } from "../format.js";

const HEIGHT = 100;
const PAUSE_STEPS = 5; // this many missing samples interrupt the line
const UNITS = [{ text: "min", length_s: 60, most: 60 }, { text: "h", length_s: 3600, most: Infinity }];

let chosen = null; // the time of the selected sample

// `history` has the `samples`, which are lists that start with their time, and their interval `step_s`.
// `subject` names what they describe, for screen readers.
export function graphs(subject, history) {
  const one = (title, ...options) => graph(`${title} of ${subject}`, title, history, again, ...options);
  const all = () => [
    one("IOPS", [{ name: "read", index: 1 }, { name: "write", index: 2 }], number, 10),
    one("Throughput", [{ name: "read", index: 3 }, { name: "write", index: 4 }], (value) => `${bytes(value)}/s`, 1024, 2),
    one("Latency", [{ name: "average", index: 5 }], latency, 0.001),
  ];
  // Redraws only the graphs, because pointer events are frequent.
  const again = (plot) => draw(plot.closest(".graphs"), all());
  return h("div.graphs", all());
}

// `again` redraws all graphs, given an element in one of them. `series` has the name of each line and
// its index in a sample. `write` formats a value with its unit. The axis ends at `least` or above, at a
// round number in `base` 10 or 2.
function graph(label, title, history, again, series, write, least, base = 10) {
  const { samples, step_s: step } = history;
  const values = series.flatMap(({ index }) => samples.map((sample) => sample[index] ?? 0));
  const top = roundUp(values.reduce((a, b) => Math.max(a, b), least), base);
  const last = samples.at(-1);
  const { unit, count } = axis((last?.[0] - samples[0]?.[0]) || 0);
  const width = unit.length_s * count;
  const start = last?.[0] - width;
  const shown = chosen === null ? last : nearest(samples, chosen);
  const texts = series.map(({ name, index }) =>
    ({ name, text: shown && shown[index] !== null ? write(shown[index]) : "–" }));
  const spoken = texts.map(({ name, text }) => `${name} ${text}`).join(", ");
  return h("figure.graph",
    h("figcaption",
      h("span.what", title, chosen !== null && shown && h("span.soft", ` at ${moment(shown[0], last[0])}`)),
      texts.map(({ name, text }) => h("span", { class: `value ${name}` }, name, h("b", text)))),
    h("div.plot",
      {
        role: "slider",
        tabindex: 0,
        "aria-label": label,
        "aria-valuemin": 0,
        "aria-valuemax": Math.max(0, samples.length - 1),
        "aria-valuenow": Math.max(0, samples.indexOf(shown)),
        "aria-valuetext": shown && `${clock(1000 * shown[0])}: ${spoken}`,
        ...pointing(samples, start, width, again),
      },
      h("span.top", write(top)),
      h("span.zero", "0"),
      h("svg", { viewBox: `0 0 ${width} ${HEIGHT}`, preserveAspectRatio: "none", "aria-hidden": "true" },
        h("path.grid", { d: [0, HEIGHT / 2, HEIGHT].map((y) => `M0 ${y}H${width}`).join("") }),
        series.map(({ name, index }) => line(name, runs(samples, index, step), start, top, step)),
        chosen !== null && shown && h("path.chosen", { d: `M${(shown[0] - start).toFixed(1)} 0V${HEIGHT}` })),
      h("span.ago", `${count} ${unit.text} ago`),
      h("span.now", "now")));
}

function axis(length) {
  const unit = UNITS.find(({ length_s: one, most }) => length <= one * most);
  return { unit, count: Math.max(1, Math.ceil(length / unit.length_s - 0.05)) };
}

// Return the event listeners that select and deselect a time.
function pointing(samples, start, width, again) {
  const select = (plot, time) => {
    if (time === chosen) return;
    chosen = time;
    again(plot);
  };
  const onpointermove = ({ currentTarget: plot, clientX }) => {
    const { left, width: length } = plot.querySelector("svg").getBoundingClientRect();
    select(plot, nearest(samples, start + (width * (clientX - left)) / length)?.[0] ?? null);
  };
  const onkeydown = (event) => {
    const at = samples.indexOf(chosen === null ? samples.at(-1) : nearest(samples, chosen));
    const steps = { ArrowLeft: -1, ArrowRight: 1, PageDown: -10, PageUp: 10, Home: -Infinity, End: Infinity };
    const to = at + steps[event.key];
    if (event.key === "Escape") select(event.currentTarget, null);
    if (Number.isNaN(to) || !samples.length) return;
    event.preventDefault();
    select(event.currentTarget, samples[Math.min(Math.max(to, 0), samples.length - 1)][0]);
  };
  const end = ({ currentTarget: plot }) => select(plot, null);
  return { onpointermove, onpointerdown: onpointermove, onpointerleave: end, onkeydown, onblur: end };
}

function nearest(samples, time) {
  const away = (sample) => Math.abs(sample[0] - time);
  return samples.reduce((best, one) => (away(one) < away(best) ? one : best), samples[0]);
}

function moment(time, now) {
  const text = clock(1000 * time);
  return day(1000 * time) === day(1000 * now) ? text : `${day(1000 * time)} ${text}`;
}

// `start`: the time where the axis begins.
function line(name, parts, start, top, step) {
  const x = ([time]) => Math.max(0, time - start).toFixed(1);
  const y = ([, value]) => (HEIGHT * (1 - value / top)).toFixed(1);
  const paths = parts.map((points) => points.map((point) => `${x(point)} ${y(point)}`).join("L"));
  const areas = paths.map((path, index) =>
    `M${x(parts[index][0])} ${HEIGHT}L${path}V${HEIGHT}Z`);
  return [
    h("path", { class: `area ${name}`, d: areas.join("") }),
    h("path", { class: `line ${name}`, d: paths.map((path) => `M${path}h${step / 2}`).join("") }),
  ];
}

// Split the [time, value] points into runs without a gap.
function runs(samples, index, step) {
  const found = [];
  let before = null;
  for (const sample of samples) {
    const value = sample[index];
    if (value !== null) {
      if (before === null || sample[0] - before > PAUSE_STEPS * step) found.push([]);
      found.at(-1).push([sample[0], value]);
    }
    before = value === null ? null : sample[0];
  }
  return found;
}

// Round up to 1, 2, 5, 10, 20 and so on, or to a power of two.
function roundUp(value, base) {
  if (base === 2) return 2 ** Math.ceil(Math.log2(value));
  const power = 10 ** Math.floor(Math.log10(value));
  return power * ([1, 2, 5].find((step) => step * power >= value) ?? 10);
}
