// API responses that are not part of the status stream, cached and fetched only while a view needs them.

import { redraw } from "./dom.js";
import { send } from "./feed.js";

const MAX_AGE_MS = 60000;
const RETRY_MS = 5000;
const FAILURES = {
  inventory: "Cannot read the configuration",
  forms: "Cannot load the actions",
  history: "Cannot load the earlier activity",
  pending: "Cannot check the config file for edits",
};

const cache = new Map(); // by path
const used = new Set(); // the paths that the page has asked for since `takeFailures`
let generation = 0;

// Return the last `value` of a GET request (null at first) and its `error`. The request is repeated
// when `version` changes or the value is older than `maxAge`, and the page is then redrawn. Until
// a response for this `version` has arrived, `isOutdated` is true.
export function resource(path, version = null, maxAge = MAX_AGE_MS) {
  if (!cache.has(path)) cache.set(path, { value: null, valueVersion: null, error: null, version: null, at: 0, isLoading: false });
  const entry = cache.get(path);
  used.add(path);
  const wanted = `${generation} ${version}`;
  const isStale = entry.version !== wanted || performance.now() - entry.at > (entry.error ? RETRY_MS : maxAge);
  if (isStale && !entry.isLoading) load(path, entry, wanted);
  return { value: entry.value, error: entry.error, isOutdated: entry.valueVersion !== wanted };
}

// Return a message for each failed request that the page needs, so that no failure looks like an empty list.
export function takeFailures() {
  const failed = [...used].map((path) => [path.match(/\w+(?=\?|$)/)[0], cache.get(path).error]).filter(([name, error]) => error && name !== "connect");
  used.clear();
  return failed.map(([name, error]) => [FAILURES[name] ?? `Cannot list the ${name}`, error]);
}

// Mark all cached responses as stale, because an action has changed something.
export function invalidate() {
  generation += 1;
  redraw();
}

async function load(path, entry, version) {
  Object.assign(entry, { isLoading: true, version });
  try {
    Object.assign(entry, { value: await send("GET", path), valueVersion: version, error: null });
  } catch (error) {
    entry.error = error.message;
  }
  Object.assign(entry, { isLoading: false, at: performance.now() });
  redraw();
}
