// The capacity picture: a bar for each drive. Its legend has the same figures as text.

import { h } from "../dom.js";
import { bytes } from "../format.js";
import { configVersion, sum } from "../model.js";
import { resource } from "../resources.js";
import { icon, panel } from "../widgets.js";

const PARTS = [["disk", "Disks"], ["snapshot", "Snapshots"], ["backup", "Backups"], ["other", "Other files"], ["free", "Free"]];

export function drawDrives(status) {
  const drives = status.server.config && resource("api/drives", `${configVersion(status)} ${status.last_backup}`).value?.drives;
  return drives?.length > 0 && panel("Capacity", null, drives.map(drawDrive));
}

function drawDrive(drive) {
  const { path, free_bytes: free, growth_bytes: growth } = drive;
  const parts = PARTS.map(([kind, label]) => ({ kind, label, size: drive[`${kind}_bytes`] })).filter(({ kind, size }) => size || kind === "free");
  const total = sum(parts, ({ size }) => size);
  const share = (size, whole) => ({ width: `${Math.min(100, (100 * size) / whole)}%` });
  const mayFill = growth > free;
  return h("figure", { class: mayFill ? "drive may-fill" : "drive", key: path },
    h("figcaption", h("b", path), h("span.soft", `${bytes(total - free)} of ${bytes(total)} used`)),
    h("div.fill", { "aria-hidden": "true" }, parts.map(({ kind, size }) => size > 0
      && h("span", { class: kind, style: share(size, total) }, kind === "free" && h("span.growth", { style: share(growth, free) })))),
    h("ul.legend",
      parts.map(({ kind, label, size }) => h("li", h("i", { class: kind }), `${label} `, h("b", bytes(size)))),
      growth > 0 && h("li", h("i.growth"), "Thin disks can grow by ", h("b", bytes(growth)))),
    mayFill && h("p", icon("alert"), `The thin disks could outgrow this drive by ${bytes(growth - free)}.`));
}
