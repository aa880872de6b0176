// The rows of `CHOICES` in fields.js for backups and their jobs.

import { bytes } from "../format.js";

const NO_FOLDER = "Set backup_folder in the [server] section of the configuration first.";

// A free name for a job. The subject has the existing `jobs`.
function newJobName({ jobs = [] }) {
  const isFree = (name) => jobs.every((job) => job.name !== name && !job.destination.endsWith(name));
  return ["nightly", ...jobs.map((_, index) => `job${index + 2}`)].find(isFree);
}

export const BACKUP_CHOICES = {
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

  "job time": ({ time = "03:00" }) => ({ value: time, required: true, hint: "24-hour clock, in the server's time zone." }),
  "job day": ({ day, days = day ? [day] : [] }) => ({ value: days, checkBoxes: true, hint: "Select none to run every day." }),
  "job verify": ({ verify }) => ({ value: verify }),

  // The subject has a `keep` only if the job exists.
  "job keep": ({ keep }) => ({
    options: null,
    ...(keep === undefined
      ? { value: "7", placeholder: "All", pattern: "[1-9][0-9]*", hint: "Older backups are deleted after each run. Leave it empty to keep all." }
      : { value: String(keep ?? "all"), required: true, pattern: "[1-9][0-9]*|all", hint: 'Older backups are deleted after the next run. Enter "all" to keep all.' }),
  }),

  "disks of backup": ({ disks }) => ({
    options: disks.map(({ name, size_bytes: size, damaged }) => [name, `${name} (${bytes(size)}${damaged ? ", damaged" : ""})`]),
    none: "This backup has no readable disks.",
  }),

  "if damaged": ({ disks }) => disks.some(({ damaged }) => damaged) && {
    options: [["", "Do not restore it"], ["true", "Restore what remains"]],
  },
};
