// Where the web UI offers an action: one row for each value of `Button.on` in `admin/actions`.
//
// A row takes the object that is shown, and returns the request fields that identify it, or false if
// the action does not apply. The object's `kind` is one of:
//
//   targets, disks, backups   a list view
//   target, disk, backup      one of its objects
//   detached image            the image of a disk that is no longer in the config
//   pending edits             the banner for edits of the config file
//   job                       a backup job
//   portal                    an address of the server, in the settings
//   notifications             their section of the settings
//   notification              one of them
//   destination               a backup directory
//   lun                       a disk on one of its targets
//   rule                      an entry in a target's access list
//   node                      a registered initiator, or one of its ports, that is not connected
//   problem                   an alert; `name` is the alert's kind

const STALE = ["holder_gone", "holder_removed", "registration_left"];
const isDisk = ({ kind }) => kind === "disk";
const isTarget = ({ kind }) => kind === "target";
const isDenied = ({ kind, name }) => kind === "problem" && name === "initiator_refused";

export const PLACEMENTS = {
  "targets": ({ kind }) => kind === "targets" && {},
  "disks": ({ kind }) => kind === "disks" && {},
  "backups": ({ kind }) => kind === "backups" && {},
  "snapshots": ({ kind }) => kind === "snapshots" && {},
  "target": (it) => isTarget(it) && { target: it.name },
  "target name": (it) => isTarget(it) && { name: it.name },
  "target with disks": (it) => isTarget(it) && it.enabled && it.luns.length > 0 && { target: it.name },
  "enabled target": (it) => isTarget(it) && it.enabled && { name: it.name },
  "disabled target": (it) => isTarget(it) && !it.enabled && { name: it.name },
  "allowed initiator": ({ kind, target, initiator }) => kind === "rule" && { target, initiator },
  "disk": (it) => isDisk(it) && { disk: it.name },
  "mappable disk": (it) => isDisk(it) && it.otherTargets.length > 0 && { disk: it.name },
  "lun": ({ kind, disk, target }) => kind === "lun" && { disk, target },
  "image": (it) => isDisk(it) && it.supports_snapshots && { disk: it.name },
  "writable disk": (it) => isDisk(it) && it.path !== "ram:" && !it.read_only && { disk: it.name },
  "deletable image": ({ kind, name, why_kept: why }) => kind === "detached image" && !why && { name },
  "pending edits": ({ kind }) => kind === "pending edits" && {},
  "backup": ({ kind, path }) => kind === "backup" && { folder: path },
  "backup for empty server": ({ kind, path, isForEmptyServer }) => kind === "backup" && isForEmptyServer && { folder: path },
  "backup job": ({ kind, name }) => kind === "job" && { name },
  "idle backup job": ({ kind, name, running }) => kind === "job" && !running && { name },
  "running backup job": ({ kind, name, running }) => kind === "job" && running && { name },
  "enabled portal": ({ kind, address, enabled, wildcard }) => kind === "portal" && enabled && !wildcard && { address },
  "disabled portal": ({ kind, address, enabled }) => kind === "portal" && !enabled && { address },
  "notifications": ({ kind }) => kind === "notifications" && {},
  "notification": ({ kind, name }) => kind === "notification" && { name },
  "destination": ({ kind, folder }) => kind === "destination" && { folder },
  "changed destination": ({ kind, destination }) => kind === "problem" && destination && { folder: destination },
  "lost identity": ({ kind, name }) => kind === "problem" && name === "identity_lost" && {},
  "refused initiator": (it) => isDenied(it) && it.command && { initiator: it.initiator, ...(it.target && { target: it.target }) },
  "denied login": (it) => isDenied(it) && { initiator: it.initiator },
  "dead node": ({ kind, name, initiator, initiator_port: port }) =>
    (kind === "node" && { initiator: name }) ||
    (kind === "problem" && STALE.includes(name) && { initiator: port ?? initiator }),
};
