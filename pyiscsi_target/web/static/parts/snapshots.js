// The snapshots of one disk, and those that several disks share.

import { interval } from "../actions/backup_fields.js";
import { actionButton, actionsFor } from "../actions/buttons.js";
import { h } from "../dom.js";
import { bytes, count, dateTime, serverZone } from "../format.js";
import { sum } from "../model.js";
import { table } from "../table.js";
import { badge, links, none, panel } from "../widgets.js";
import { actionsColumn } from "./lists.js";

const NAME = {
  title: "Snapshot",
  cell: ({ name, complete, description }) => [name, !complete && [" ", badge("warn", "Partly deleted")], description && h("div.soft", description)],
  sort: ({ name }) => name,
};
const TAKEN = { title: "Created", style: "wide", cell: ({ taken }) => dateTime(taken), sort: ({ taken }) => Date.parse(taken) };
const SIZE = { title: "Size", style: "number", cell: (one) => bytes(one.file_bytes), sort: (one) => one.file_bytes };

const JOB_COLUMNS = [
  { title: "Job", cell: (job) => [job.name, h("div.soft", `${interval(job.every_hours)} ${job.every_hours < 24 ? "from" : "at"} ${job.time}${serverZone()}, keeps ${job.keep}`)] },
  { title: "Disks", style: "wide", cell: (job) => links("disks", job.disks) },
  { title: "Last run", cell: jobState },
  { title: "Next run", style: "wider", cell: (job) => (job.next_run ? dateTime(job.next_run) : none()) },
  actionsColumn(jobButtons),
];

const newestFirst = (snapshots) => snapshots.toSorted((a, b) => Date.parse(b.taken) - Date.parse(a.taken));

export function diskSnapshots(disk, disks) {
  const sets = snapshotSets(disks);
  const buttons = ({ name }) => {
    const about = { disk: disk.name, snapshot: name };
    const all = sets.get(name).disks;
    return [
      actionButton("restore", about, { label: "Restore", title: `Restore disk "${disk.name}" from snapshot "${name}"` }),
      all.length > 1 && restoreAll(name, all),
      actionButton("clone", about, { label: "Clone", subject: { luns: disk.luns }, title: `Clone snapshot "${name}" of disk "${disk.name}"` }),
      actionButton("delete-snapshot", about, { label: "Delete", title: `Delete snapshot "${name}" of disk "${disk.name}"` }),
    ];
  };
  return panel("Snapshots", actionButton("snapshot", { disk: disk.name }),
    table(`snapshots ${disk.name}`, [NAME, TAKEN, SIZE, actionsColumn(buttons)], newestFirst(disk.snapshots),
      { empty: "This disk has no snapshots.", pageRows: 10 }));
}

export function allSnapshots(disks, jobs) {
  const images = [...disks.values()].filter((disk) => disk.supports_snapshots).map(({ name }) => name);
  const buttons = ({ name, disks: all }) => [
    restoreAll(name, all),
    actionButton("delete-snapshot", { disk: all, snapshot: name },
      { label: "Delete", title: `Delete snapshot "${name}" of ${count(all.length, "disk")}` }),
  ];
  const members = { title: "Disks", style: "wide", cell: (set) => links("disks", set.disks) };
  const title = "Create a crash-consistent snapshot of all disks";
  return [
    images.length > 0 && panel("Snapshots",
      [actionButton("snapshot", { disk: images }, { label: "Snapshot all disks", title }), actionsFor({ kind: "snapshots", images, jobs, every_hours: 24 })],
      table("snapshots", [NAME, members, TAKEN, SIZE, actionsColumn(buttons)], newestFirst([...snapshotSets(disks).values()]),
        { empty: "No snapshots.", pageRows: 10 })),
    jobs.length > 0 && panel("Snapshot jobs", null, table("snapshot jobs", JOB_COLUMNS, jobs)),
  ];
}

function jobState({ running, error, last_run: last }) {
  if (running) return badge("info", "Running");
  if (error) return badge("bad", "Failed");
  return last ? [badge("good", "Succeeded"), h("div.wide.soft", dateTime(last))] : none("Never");
}

function jobButtons(job) {
  const verbs = { change: "Edit", ...(job.running ? { cancel: "Cancel" } : { run: "Run" }), remove: "Remove" };
  return Object.entries(verbs).map(([action, verb]) =>
    actionButton(`${action}-backup-job`, { name: job.name }, { title: `${verb} snapshot job "${job.name}"`, subject: job }));
}

function restoreAll(snapshot, disks) {
  const title = `Restore ${count(disks.length, "disk")} from snapshot "${snapshot}"`;
  return actionButton("restore", { disk: disks, snapshot }, { label: disks.length > 1 ? `Restore ${disks.length} disks` : "Restore", title });
}

// Group the snapshots of all disks by name.
function snapshotSets(disks) {
  const members = Map.groupBy([...disks.values()].flatMap((disk) => disk.snapshots.map((one) => ({ ...one, disk: disk.name }))), (one) => one.name);
  return new Map([...members].map(([name, all]) => [name, {
    name,
    taken: all[0].taken,
    description: all[0].description,
    complete: all.every((one) => one.complete),
    disks: all.map((one) => one.disk),
    file_bytes: sum(all, (one) => one.file_bytes),
  }]));
}
