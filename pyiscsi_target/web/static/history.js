// The I/O history of a disk: the last five minutes, hour or day. The server records it for all disks,
// and the web UI requests it for the disk that is shown.

import { resource } from "./resources.js";

// Each span has a label, a length, and the time after which it is requested again.
const SPANS = {
  minutes: { text: "5 minutes", length_s: 300, fresh_ms: 60000 }, // the stream appends to these
  hour: { text: "1 hour", length_s: 3600, fresh_ms: 15000 },
  day: { text: "1 day", length_s: 86400, fresh_ms: 60000 },
};
const IDLE = [0, 0, 0, 0, null]; // samples omit idle disks

let span = "minutes";

export function spans() {
  return Object.entries(SPANS).map(([name, { text }]) => ({ name, text, isChosen: name === span }));
}

export function choose(name) {
  span = name;
}

// Return the samples of a disk, oldest first. Each is a list that starts with its time. `live` has the
// samples from the stream.
export function samplesOf(disk, live) {
  const { length_s: length, fresh_ms: fresh } = SPANS[span];
  const own = resource(`api/history?${new URLSearchParams({ disk, span })}`, null, fresh).value ?? { samples: [] };
  const newest = (span === "minutes" ? live : live.slice(-1)).map(({ time, disks }) =>
    [time, ...(Object.hasOwn(disks, disk) ? disks[disk] : IDLE)]);
  const before = newest.length ? own.samples.filter(([time]) => time < newest[0][0]) : own.samples;
  const all = [...before, ...newest];
  return { samples: all.filter(([time]) => time > all.at(-1)[0] - length), step_s: own.step_s ?? 1 };
}

// Return the samples of all disks together, for the last five minutes.
export function totalSamples(live) {
  const samples = live.map(({ time, disks }) => {
    const all = Object.values(disks);
    const totals = [0, 1, 2, 3].map((index) => all.reduce((total, one) => total + one[index], 0));
    const waited = all.reduce((total, [reads, writes, , , latency]) => total + (reads + writes) * (latency ?? 0), 0);
    const commands = totals[0] + totals[1];
    return [time, ...totals, commands ? waited / commands : null];
  });
  return { samples, step_s: 1 };
}
