// The Backups view: each backup directory with its last result and its backups.

import { actionsFor } from "../actions/buttons.js";
import { lines } from "../copy.js";
import { h } from "../dom.js";
import { age, bytes, dateTime, sentence } from "../format.js";
import { drawAlerts } from "../parts/alerts.js";
import { actionsColumn } from "../parts/lists.js";
import { resource } from "../resources.js";
import { table } from "../table.js";
import { badge, emptyState, facts, none, panel, viewTitle } from "../widgets.js";

const REFRESH_MS = 4000; // backups run in the background, and other programs can start them

const COLUMNS = [
  { title: "Created", cell: ({ time, name }) => h("time", { datetime: time, title: name }, dateTime(time)) },
  { title: "Status", cell: (backup) => [backupState(backup), backup.problems.map((text) => h("div.soft", sentence(text)))] },
  { title: "Disks", style: "wide", cell: diskNames },
  { title: "Size", style: "wider number", cell: (backup) => bytes(backup.size_bytes) },
  { title: "Written", style: "wide number", cell: (backup) => bytes(backup.written_bytes) },
  { title: "Last verified", style: "wider", cell: ({ verified }) => (verified ? dateTime(verified) : none("Never")) },
  actionsColumn((backup) => actionsFor({ ...backup, kind: "backup" })),
];

export function backupsView({ status, now }) {
  if (!status.server.config) {
    return [viewTitle("Backups"), emptyState("backups", "Backups are unavailable", "This server was started without a configuration file.")];
  }
  const { value, error } = resource("api/backups", null, REFRESH_MS);
  const destinations = value?.destinations ?? [];
  return [
    viewTitle("Backups", { actions: value?.backup_folder && actionsFor({ kind: "backups" }, { main: "backup" }) }),
    drawAlerts(status, status.summary.filter(({ kind }) => kind.startsWith("backup_"))),
    error && h("p.banner", `Cannot list the backups: ${sentence(error, false)}`),
    !value && !error && h("p.soft", "Loading…"),
    destinations.map((one) => destination(one, one.folder === value.backup_folder, now)),
    value && !value.backup_folder && emptyState("backups", "No backup directory is configured",
      `To run backups from the web UI, add this line to the [server] section of ${status.server.config}, and reload the configuration.`,
      lines('backup_folder = "/path/to/backups"')),
  ];
}

function destination(one, isConfigured, now) {
  const { folder, backups, last_success: last } = one;
  // The first backup creates the directory.
  if (isConfigured && !backups.length && !last && !one.error && !one.running) {
    return emptyState("backups", "No backups yet", `Backups will be written to ${folder}. The disks stay online during a backup.`);
  }
  return panel(folder, !isConfigured && actionsFor({ ...one, kind: "destination" }),
    facts(
      ["Last result", lastResult(one)],
      ["Last successful backup", last ? `${dateTime(last)} (${age(last, now)} ago)` : "Never"],
      ["Format", { raw: "Raw images", vhdx: "VHDX images" }[one.format]]),
    [one.error, one.unavailable].filter(Boolean).map((text) => h("p.problem", sentence(text))),
    table(`backups ${folder}`, COLUMNS, backups, { empty: one.unavailable ? null : "This directory has no backups yet.", pageRows: 10 }));
}

function lastResult({ running, error, unavailable, backups }) {
  if (running) return badge("info", "Running");
  if (error) return badge("bad", "Failed");
  if (unavailable) return badge("warn", "Unavailable");
  return backups.length ? badge("good", "Succeeded") : none();
}

function backupState({ status, verified }) {
  if (status === "ok") return badge("good", verified ? "Verified" : "Complete");
  return status === "damaged" ? badge("bad", "Damaged") : badge("warn", "Incomplete");
}

function diskNames({ disks }) {
  const names = disks.map(({ name }) => name);
  return names.length > 4 ? `${names.slice(0, 3).join(", ")} and ${names.length - 3} more` : names.join(", ");
}
