// Where images are stored: the directories for new ones, and the images of detached disks.

import { actionButton, actionsFor, canChange } from "../actions/buttons.js";
import { h } from "../dom.js";
import { bytes, count, dateTime, sentence } from "../format.js";
import { configVersion } from "../model.js";
import { resource } from "../resources.js";
import { table } from "../table.js";
import { badge, none, panel } from "../widgets.js";
import { actionsColumn } from "./lists.js";

const MAX_AGE_MS = 15000;

// Return the response of GET /api/images, or null.
export function storedImages(status) {
  return canChange() ? resource("api/images", configVersion(status), MAX_AGE_MS).value : null;
}

export function drawStorage({ status, targets }) {
  const images = storedImages(status);
  return images && [images.detached.length > 0 && detachedPanel(images.detached, targets), directoryPanel(images.directories)];
}

function detachedPanel(images, targets) {
  const describe = ({ name, path, why_kept: why, deletable_with_snapshots: hasSnapshots }) =>
    [h("b", name), h("div.iqn", path), why && !hasSnapshots && h("div.soft", `Cannot be deleted here: ${sentence(why, false)}`)];
  const used = ({ allocated_bytes: size, snapshots }) => [bytes(size), snapshots > 0 && h("div.soft", `with ${count(snapshots, "snapshot")}`)];
  const buttons = (image) => [
    actionButton("attach", { image: image.path, size: null, name: null, parent: null },
      { label: "Attach", title: `Attach disk "${image.name}"`, subject: { formerTarget: image.target }, whyUnavailable: !targets.size && "create a target first" }),
    image.deletable_with_snapshots
      ? actionButton("delete-image", { name: image.name, snapshots: true }, { label: "Delete with snapshots" })
      : actionsFor({ ...image, kind: "detached image" }),
  ];
  return panel("Detached images", null,
    !targets.size && h("p.soft", "To attach an image, create a target first."),
    table("detached images", [
      { title: "Disk", cell: describe, sort: ({ name }) => name },
      { title: "Used", style: "wide number", cell: used, sort: (one) => one.allocated_bytes },
      { title: "Detached", style: "wide", cell: ({ detached }) => (detached ? dateTime(detached) : none()) },
      actionsColumn(buttons),
    ], images, { pageRows: 10 }));
}

function directoryPanel(directories) {
  return panel("Directories for new disks", null,
    table("directories", [
      { title: "Directory", cell: ({ path }) => h("code", path) },
      { title: "Free space", style: "number", cell: ({ free_bytes: free }) => (free === null ? badge("bad", "Unavailable") : bytes(free)) },
    ], directories, { key: ({ path }) => path, pageRows: 10 }),
    h("p.soft", "To add a directory, list it in the server's setting ", h("code", "disk_folders"), ", which requires a command on the server."));
}
