// The rows of `CHOICES` in fields.js for backups and their jobs.

import { bytes, capitalized, serverZone } from "../format.js";
import { nameOf } from "../names.js";

const NO_FOLDER = "No backup directory is configured. The Backups view shows how to set one.";

// A free name for a job. The subject has the existing `jobs`.
function newJobName({ jobs = [] }) {
  const isFree = (name) => jobs.every((job) => job.name !== name && !job.destination.endsWith(name));
  return ["nightly", ...jobs.map((_, index) => `job${index + 2}`)].find(isFree);
}

const interval = (hours) => ({ 1: "Every hour", 24: "Daily" })[hours] ?? `Every ${hours} hours`;

// When a job runs, given its status or the request that creates it.
export function schedule({ every = 24, every_hours: hours = every, day, days = [day ?? []].flat(), time }) {
  const when = days.map((one) => `${capitalized(one)}s`).join(", ") || interval(hours);
  return `${when} ${hours < 24 ? "from" : "at"} ${time}${serverZone()}`;
}

function snapshotsToKeep({ keep = 7 }) {
  return { label: "Snapshots to keep", options: null, value: String(keep), required: true, pattern: "[1-9][0-9]*", hint: "The job deletes only snapshots that it has taken." };
}

// One drop-down list for each disk of a backup, whose values are `DISK=KEY`.
function forEachDisk({ disks = [] }, label, options) {
  return disks.map((disk) => disk.name ?? disk).map((name) =>
    ({ label: `${label} of disk "${name}"`, onRequest: true, options: [["", "Automatic"], ...options.map(([key, title]) => [`${name}=${key}`, title])] }));
}

// If a backup has deleted disks, select only those. The server then asks what to do with the rest of their group.
function initialDisks(disks, group) {
  const selected = disks.filter(({ deleted }) => deleted || disks.length === 1);
  return selected.length ? selected.map(({ name }) => name) : group;
}

export const BACKUP_CHOICES = {
  "recovery copies": () => ({
    onRequest: true,
    options: [["", "Ask me"], ["newest", "The newest copy of each disk"], ["same-time", "One point in time"]],
    hint: "A database and its log must be restored from one point in time.",
  }),
  "recovery damage": () => ({ onRequest: true, options: [["", "Leave it out"], ["true", "Restore what remains"]] }),
  "recovery sources": (subject) => forEachDisk(subject, "Data", [["image", "Existing image"], ["backup", "Backup"]]),
  "recovery directories": (subject, { directories = [] }) => directories.length > 1
    && forEachDisk(subject, "Directory", directories.map(({ path, free_bytes: free }) => [path, `${free === null ? "Unavailable" : `${bytes(free)} free`}: ${path}`])),

  "backup folder": ({ jobs = [] }, { backup_folder: folder }) => ({
    options: [...new Set([folder, ...jobs.map((job) => job.destination)])].filter(Boolean).map((one) => [one, one]),
    none: NO_FOLDER,
  }),

  "new job": (subject) => ({ value: newJobName(subject) }),

  "job destination": (subject, { backup_folder: folder }) => {
    if (!folder) return { options: [], none: NO_FOLDER };
    const isTaken = subject.jobs?.some((job) => job.destination === folder);
    return {
      value: isTaken ? `${folder}${folder.startsWith("/") ? "/" : "\\"}${newJobName(subject)}` : folder,
      hint: `${folder}, or a directory directly inside it. Each job needs its own.`,
    };
  },

  "job time": ({ time = "03:00" }) => ({ value: time, required: true, hint: `24-hour clock, in the server's time zone${serverZone() && ` (${serverZone().trim()})`}.` }),
  "job day": ({ every_hours: hours, day, days = day ? [day] : [] }) => !hours && ({ value: days, checkBoxes: true, hint: "Select none to run every day." }),
  "job verify": ({ verify }) => Boolean(verify) && { value: verify },

  // Only a snapshot job has `every_hours`. Its subject has the `images` and `targets` to choose from.
  "job interval": ({ every_hours: hours }) => Boolean(hours) && {
    value: String(hours),
    options: [24, 12, 8, 6, 4, 3, 2, 1].map((one) => [String(one), interval(one)]),
  },
  "new snapshot job": ({ jobs }) => ({ value: jobs.length ? `snapshots${jobs.length + 1}` : "snapshots" }),
  "job target": ({ target, targets = [] }) => targets.length > 0 && {
    value: target,
    options: [["", "The selected disks"], ...targets.map((name) => [name, `All disks of target ${nameOf(name)}, including future ones`])],
  },
  "job disks": ({ images, disks = images }) => Boolean(images) && {
    value: disks,
    options: images.map((name) => [name, name]),
    checkBoxes: true,
    unless: "target",
    hint: "They are captured at the same point in time.",
  },
  // The subject can be a snapshot of several disks, and `mixed` lists the properties in which they differ.
  "snapshot description": ({ description, mixed = [] }) => ({
    ...(mixed.includes("description") ? { value: "", placeholder: "Differs between the disks" } : { value: description ?? "" }),
    sendsEmpty: true,
  }),
  "snapshot retention": ({ job, exempt, mixed = [] }) => Boolean(job) && {
    value: mixed.includes("exempt") ? "" : exempt ? "keep" : "expire",
    options: [...(mixed.includes("exempt") ? [["", "Differs between the disks"]] : []), ["expire", `Let job "${job}" delete it`], ["keep", "Keep it until it is deleted manually"]],
  },
  "snapshots to keep": snapshotsToKeep,

  // The subject has a `keep` only if the job exists.
  "job keep": ({ keep, every_hours: hours }) => hours ? snapshotsToKeep({ keep }) : ({
    options: null,
    ...(keep === undefined
      ? { value: "7", placeholder: "All", pattern: "[1-9][0-9]*", hint: "Older backups are deleted after each run. Leave it empty to keep all." }
      : { value: String(keep ?? "all"), required: true, pattern: "[1-9][0-9]*|all", hint: 'Older backups are deleted after the next run. Enter "all" to keep all.' }),
  }),

  "disks of backup": ({ disks, group }) => ({
    value: initialDisks(disks, group),
    checkBoxes: true,
    hint: "A database and its log must be restored together.",
    options: disks.map(({ name, size_bytes: size, damaged, deleted }) =>
      [name, `${name} (${deleted ? "deleted" : bytes(size)}${damaged ? ", damaged" : ""})`]),
    none: "This backup has no readable disks.",
  }),

  "original or copy": ({ disk }) => ({
    onRequest: Boolean(disk), // only a remedy has a `disk`, and it has already made this choice
    options: [["", "The original disk"], ["true", "A copy, as a new disk"]],
    hint: "The original is overwritten, or added again if it was deleted. A copy has a new WWN and is not mapped.",
  }),
  "restored name": ({ disk, as_copy: isCopy }) => ({ onRequest: Boolean(disk) && !isCopy, hint: "For a copy, or for a deleted disk whose name another disk has taken." }),

  "if damaged": ({ disks = [] }) => disks.some(({ damaged }) => damaged) && {
    label: "Restore what remains of a damaged copy",
    switch: { on: "true", off: undefined },
  },
};
