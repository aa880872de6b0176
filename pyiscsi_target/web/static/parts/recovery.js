// The offers to restore a lost server from the backups that a new server finds, and to resume its jobs and notifications.

import { schedule } from "../actions/backup_fields.js";
import { actionButton, canChange } from "../actions/buttons.js";
import { h, redraw } from "../dom.js";
import { count, dateTime, list } from "../format.js";
import { nameOf } from "../names.js";
import { resource } from "../resources.js";
import { table } from "../table.js";
import { panel } from "../widgets.js";
import { actionsColumn } from "./lists.js";

const EMPTY_MS = 4000; // the backup drive may be mounted after the server has started
const HIDDEN = "pyiscsi-target hidden recovery";

const FOUND_COLUMNS = [
  { title: "Backup", cell: ({ time, folder }) => [dateTime(time), h("div.iqn", folder)] },
  { title: "Server", style: "wide", cell: ({ host }) => host },
  { title: "Disks", style: "wide", cell: ({ disks }) => (disks.length > 4 ? count(disks.length, "disk") : disks.join(", ")) },
  actionsColumn(({ folder, disks, whyUnavailable }) => actionButton("restore-server", { folder }, { isMain: true, subject: { disks }, whyUnavailable })),
];

const JOB_COLUMNS = [
  { title: "Job", cell: (job) => [job.name, h("div.iqn", job.folder ?? `Snapshots of ${job.target ?? job.disk.join(", ")}`)] },
  { title: "Schedule", style: "wide", cell: schedule },
  { title: "Keeps", style: "wide", cell: ({ keep }) => keep ?? "All" },
  actionsColumn((job) => actionButton(job.action, job, { label: "Resume", title: `Resume job "${job.name}"` })),
];

export function isEmptyServer({ targets, disks }) {
  return targets.size === 0 && disks.size === 0;
}

// `backups`: the response of GET /api/backups, if the view has it.
export function drawRecovery(model, backups = overviewBackups(model)) {
  if (!canChange()) return null;
  const found = (backups?.found ?? []).filter((one) => !one.is_restored);
  const recovery = !isEmptyServer(model) && model.inventory?.recovery;
  return recovery ? drawRest(recovery) : found.length > 0 && drawOffer(model, found);
}

function drawOffer({ targets, disks }, found) {
  const obstacles = [...[...disks.keys()].map((name) => `disk "${name}"`), ...[...targets.keys()].map((name) => `target "${nameOf(name)}"`)];
  const whyUnavailable = obstacles.length > 0 && `Only an empty server can be restored. First remove ${obstacles.length > 4 ? "all disks and targets" : list(obstacles)}.`;
  const id = found.map(({ time }) => time).join();
  return !(whyUnavailable && isHidden(id)) && panel("Backups of an earlier server were found", whyUnavailable && hideButton(id),
    h("p.soft", "If this server replaces one that was lost, restore its disks, targets, access rules and CHAP secrets. Images that have survived are kept. The nodes then see the same disks as before."),
    whyUnavailable && h("p.caution", whyUnavailable, " ",
      targets.size === 1 && actionButton("remove-target", { name: [...targets.keys()][0] }, { label: "Remove target" })),
    table("found backups", FOUND_COLUMNS, found.map((one) => ({ ...one, whyUnavailable })), { key: ({ folder }) => folder }));
}

function drawRest({ backup_time: time, jobs, needs_notifications: needsNotifications }) {
  const id = `after ${time}`;
  return (jobs.length > 0 || needsNotifications) && !isHidden(id) && panel("Finish the recovery", hideButton(id),
    jobs.length > 0 && [
      h("p.soft", "Resume the jobs of the old server. Check the restored disks first, because a job may delete older backups. Its preview lists them."),
      table("old jobs", JOB_COLUMNS, jobs)],
    needsNotifications && h("p.soft", "The old server sent notifications, which are not restored from a backup. ", actionButton("add-notification", {})));
}

function isHidden(id) {
  return localStorage.getItem(HIDDEN) === id;
}

function hideButton(id) {
  return h("button", { onclick: () => { localStorage.setItem(HIDDEN, id); redraw(); } }, "Hide");
}

// A server that has backed up its own disks has nothing to recover.
function overviewBackups({ disks, status }) {
  const isEmpty = disks.size === 0;
  return canChange() && (isEmpty || !status.last_backup) && resource("api/backups", isEmpty, isEmpty ? EMPTY_MS : undefined).value;
}
