// The offers to restore a lost server from the backups that an empty server finds, and to resume its jobs.

import { actionButton, canChange } from "../actions/buttons.js";
import { h } from "../dom.js";
import { count, dateTime, serverZone } from "../format.js";
import { resource } from "../resources.js";
import { table } from "../table.js";
import { panel } from "../widgets.js";
import { actionsColumn } from "./lists.js";

const EMPTY_MS = 4000; // the backup drive may be mounted after the server has started

const FOUND_COLUMNS = [
  { title: "Backup", cell: ({ time, folder }) => [dateTime(time), h("div.iqn", folder)] },
  { title: "Server", style: "wide", cell: ({ host }) => host },
  { title: "Disks", style: "wide", cell: ({ disks }) => (disks.length > 4 ? count(disks.length, "disk") : disks.join(", ")) },
  actionsColumn(({ folder }) => actionButton("restore-server", { folder }, { isMain: true })),
];

const JOB_COLUMNS = [
  { title: "Job", cell: (job) => [job.name, h("div.iqn", job.folder ?? `Snapshots of ${job.target ?? job.disk.join(", ")}`)] },
  { title: "Time", style: "wide", cell: ({ time }) => `${time}${serverZone()}` },
  { title: "Keeps", style: "wide", cell: ({ keep }) => keep ?? "All" },
  actionsColumn((job) => actionButton(job.action, job, { label: "Resume", title: `Resume job "${job.name}"` })),
];

export function isEmptyServer({ targets, disks }) {
  return targets.size === 0 && disks.size === 0;
}

// `backups`: the response of GET /api/backups, if the view has it.
export function drawRecovery(model, backups = overviewBackups(model)) {
  const found = (canChange() && backups?.found) || [];
  if (isEmptyServer(model)) {
    return found.length > 0 && panel("Backups of an earlier server were found", null,
      h("p.soft", "If this server replaces one that was lost, restore its disks, targets, access rules and CHAP secrets. The nodes then see the same disks as before."),
      table("found backups", FOUND_COLUMNS, found, { key: ({ folder }) => folder }));
  }
  const jobs = [...new Map(found.flatMap((one) => one.jobs).map((job) => [job.name, job])).values()];
  return jobs.length > 0 && panel("Resume the jobs of the old server", null,
    h("p.soft", "Check the restored disks first, because a job may delete older backups. Its preview lists them."),
    table("old jobs", JOB_COLUMNS, jobs));
}

// A server that has made a backup itself has nothing to recover.
function overviewBackups(model) {
  const isEmpty = isEmptyServer(model);
  return canChange() && (isEmpty || !model.status.last_backup) && resource("api/backups", isEmpty, isEmpty ? EMPTY_MS : undefined).value;
}
