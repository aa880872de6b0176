// Formats values for display.

const BINARY = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];

// Join a number and its unit with a no-break space.
function withUnit(value, unit) {
  return `${value}\u00a0${unit}`;
}

// Two significant digits, or all digits of a larger number: 0.42, 4.2, 42, 4,200
export function number(value) {
  if (value >= 10) return Math.round(value).toLocaleString("en");
  return value.toLocaleString("en", { maximumSignificantDigits: value < 1 ? 1 : 2 });
}

export function bytes(value) {
  if (value === null || value === undefined) return "unknown";
  const power = Math.min(BINARY.length - 1, Math.max(0, Math.floor(Math.log2(Math.max(value, 1)) / 10)));
  const scaled = value / 1024 ** power;
  return withUnit(scaled < 100 ? Number(scaled.toFixed(power ? 1 : 0)) : number(scaled), BINARY[power]);
}

export function latency(seconds) {
  if (seconds === null || seconds === undefined) return "–";
  if (seconds >= 1) return withUnit(number(seconds), "s");
  return withUnit(seconds < 0.0001 ? "<0.1" : number(seconds * 1000), "ms");
}

// Whether the average latency is so high that even a hard disk must be overloaded.
export function isSlow({ latency_s: seconds }) {
  return seconds >= 0.05;
}

// A duration: "0.04 s", "3.2 s", "48 s", "5 min 20 s"
export function wait(seconds) {
  if (seconds < 0.1) return withUnit(seconds.toFixed(2), "s");
  if (seconds < 60) return withUnit(seconds.toFixed(1), "s");
  const [hours, minutes] = [Math.floor(seconds / 3600), Math.floor(seconds / 60) % 60];
  if (hours) return `${withUnit(hours, "h")} ${withUnit(minutes, "min")}`;
  return `${withUnit(minutes, "min")} ${withUnit(Math.floor(seconds % 60), "s")}`;
}

export function age(iso, now) {
  const seconds = Math.max(0, (now - Date.parse(iso)) / 1000);
  for (const [unit, length] of [["d", 86400], ["h", 3600], ["min", 60]]) {
    if (seconds >= length) return withUnit(Math.floor(seconds / length), unit);
  }
  return withUnit(Math.floor(seconds), "s");
}

const pad = (value) => String(value).padStart(2, "0");

// The local time of day: 18:22:09
export function clock(time) {
  const date = new Date(time);
  return `${pad(date.getHours())}:${pad(date.getMinutes())}:${pad(date.getSeconds())}`;
}

export function day(time) {
  const date = new Date(time);
  return `${date.getFullYear()}-${pad(date.getMonth() + 1)}-${pad(date.getDate())}`;
}

// The time of day, preceded by the date unless that is today.
export function clockWithDay(time, separator = " ") {
  return day(time) === day(Date.now()) ? clock(time) : day(time) + separator + clock(time);
}

export function dateTime(time) {
  return `${day(time)} ${clock(time)} ${zone(time)}`;
}

// The time zone of `clock` and `day`: "UTC", "UTC+1" or "UTC-3:30"
export function zone(time) {
  const minutes = -new Date(time).getTimezoneOffset();
  const [hours, rest] = [Math.floor(Math.abs(minutes) / 60), Math.abs(minutes) % 60];
  return minutes ? `UTC${minutes > 0 ? "+" : "-"}${hours}${rest ? `:${pad(rest)}` : ""}` : "UTC";
}

// Convert the times in a server message (see `time_in_message`) to the zone of the rest of the page.
export function localTimes(text) {
  return text.replace(/\b(\d{4}-\d\d-\d\d) (\d\d:\d\d:\d\d) UTC(?:([+-])(\d\d?)(?::(\d\d))?)?\b/g, (all, date, time, sign = "+", hours = 0, minutes = 0) => {
    const parsed = Date.parse(`${date}T${time}${sign}${pad(hours)}:${pad(minutes)}`);
    return Number.isNaN(parsed) ? all : dateTime(parsed);
  });
}

// Replace the names of backups, which are times in UTC, with the times that their rows show. Paths stay intact.
export function localBackupNames(text) {
  return text.replace(/(?<= )(\d{4}-\d\d-\d\dT\d\d)-(\d\d)-(\d\d)Z/g, (name, dayAndHour, minutes, seconds) => {
    const parsed = Date.parse(`${dayAndHour}:${minutes}:${seconds}Z`);
    return Number.isNaN(parsed) ? name : `the backup of ${dateTime(parsed)}`;
  });
}

let zoneOfServer = "";

export function setServerZone(name) {
  zoneOfServer = name ? ` ${name}` : "";
}

// The suffix for a job's time of day: " CET", or nothing if the server does not report its zone.
export function serverZone() {
  return zoneOfServer;
}

export function list(words) {
  return words.length < 2 ? words.join("") : `${words.slice(0, -1).join(", ")} and ${words.at(-1)}`;
}

export function count(many, thing) {
  return `${many.toLocaleString("en")} ${thing}${many === 1 ? "" : "s"}`;
}

// Capitalize the first word, unless it is a path, a config key or another name.
export function capitalized(text) {
  return /^[a-z]+( |$)/.test(text) ? text[0].toUpperCase() + text.slice(1) : text;
}

let commandPrefix = "";

export function setInContainer(isInContainer) {
  commandPrefix = isInContainer ? "docker exec -it CONTAINER " : "";
}

// Adapt the commands in a text to a shell on the server, which is outside a container.
export function onServer(text) {
  return text.replace(/(?<=^|`|: |&& )pyiscsi-target (?=[a-z])/g, `${commandPrefix}$&`);
}

// Make a sentence of a server message.
export function sentence(text, capitalize = true) {
  const start = localTimes(onServer(capitalize ? capitalized(text) : text));
  return /[.!?:]$/.test(start) || text.includes("pyiscsi-target ") ? start : `${start}.`;
}

// Quote a word for a POSIX shell.
export function quoted(word) {
  return /^[\w@%+=:,./-]+$/.test(word) ? word : `'${word.replaceAll("'", `'"'"'`)}'`;
}

export function describeDisks(names) {
  return names.length > 3 ? count(names.length, "disk") : `disk${names.length > 1 ? "s" : ""} ${list(names.map((name) => `"${name}"`))}`;
}
