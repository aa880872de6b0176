// Describes configuration changes for people who do not know the config file.
//
// The server reports changes in the format of `reload --dry-run`, which scripts may parse, so they are
// turned into sentences here. Lines in an unknown format are shown unchanged.

import { capitalized, sentence } from "../format.js";

// By key of a target: describes an added or removed entry. `be` is the verb in the right tense.
const ENTRIES = {
  luns: (isAdded, entry, be) => {
    const [lun, disk] = split(entry, " = ");
    return isAdded ? `Disk "${disk}" ${be} mapped as LUN ${lun}` : `Disk "${disk}" ${be} unmapped from LUN ${lun}`;
  },
  initiators: (isAdded, name, be) => (isAdded ? `${name} ${be} allowed` : `${name} ${be} removed from the allowed initiators`),
  chap: (isAdded, entry, be) => `A CHAP secret for user "${split(entry, " (")[0]}" ${be} ${isAdded ? "added" : "removed"}`,
};

// Return the sentences for a line of `details`, such as "luns: +2 = logs, -3 = old".
export function describeDetail(detail, be) {
  const [key, value] = split(detail, ": ");
  if (detail === "chap") return [`The CHAP secret ${be} changed`];
  if (key === "enabled") return [`The target ${be} ${/-> true$/i.test(value) ? "enabled" : "disabled"}`];
  if (Object.hasOwn(ENTRIES, key) && /^[+-]/.test(value)) {
    return value.split(/, (?=[+-])/).map((entry) => ENTRIES[key](entry[0] === "+", entry.slice(1), be));
  }
  const [before, after] = split(value, " -> ");
  return after && /^\w+$/.test(key) ? [`The ${key.replaceAll("_", " ")} ${be} changed from ${before} to ${after}`] : [capitalized(detail)];
}

// Quote the names in the subject of a change: `disk data` becomes `disk "data"`.
export function quoteNames(what) {
  return what.replace(/(^|of )(disk|target|snapshot) (?!of )([^\s"]+)/g, '$1$2 "$3"');
}

// Adapt a command's error message to a form, which has fields instead of options. A message that
// contains a command to paste is left unchanged.
export function forForm(text) {
  if (text.includes("pyiscsi-target ")) return text;
  return sentence(text
    .replace(/^disks\.(\S+): (?=would|will)/, 'Disk "$1" ')
    .replace(/( first)?,? or use --force( [^;]*)?$/, " first")
    .replace(/(^|\s)--(?=(name|size|format|target|lun)\b)/g, "$1"));
}

function split(text, separator) {
  const at = text.indexOf(separator);
  return at < 0 ? [text, ""] : [text.slice(0, at), text.slice(at + separator.length)];
}
