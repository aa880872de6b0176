// The HTTP client: the credentials, API requests and the status stream.

const SILENCE_MS = 20000; // the stream normally sends an event every second
const RETRY_MS = 1000;
const TOKEN = "pyiscsi-target token"; // in sessionStorage, because it never expires
const SIGN_IN = "pyiscsi-target sign-in"; // in localStorage, which unlike a cookie is private to this port

export class Unauthorized extends Error {} // the credentials are missing or invalid
export class Unreachable extends Error {} // the connection failed or was closed

// Browsers report a network failure as a TypeError, like most script errors, so convert it at its source.
function unreachable(cause) {
  throw new Unreachable("the server is not responding", { cause });
}

export let wasTokenRejected = false; // the server has rejected this tab's last token as invalid
export let tokenRole = null; // what this tab's token permits, once `checkToken` knows it

// Dispatches "change" when the credentials change, even in another tab.
export const credentials = new EventTarget();
const announce = () => credentials.dispatchEvent(new Event("change"));
addEventListener("storage", ({ key }) => {
  if (key !== SIGN_IN) return;
  if (hasSignIn()) announce();
  else location.reload(); // signed out, so discard the data
});

// Store the token from the URL that `pyiscsi-target web` prints, and return whether there was one.
// `fragment` replaces it in the address bar, so that it does not end up in a bookmark or a screenshot.
export function takeToken(fragment = "") {
  if (!location.hash.startsWith("#token=")) return false;
  setToken(location.hash);
  history.replaceState(null, "", location.pathname + location.search + fragment);
  return true;
}

// `text`: the token, or a URL that ends with it.
export function setToken(text) {
  sessionStorage.setItem(TOKEN, /[\w-]*$/.exec(text.trim())[0]);
  tokenRole = null;
  wasTokenRejected = false;
  announce();
}

// Ask the server about this tab's token. Other requests cannot tell, because they may succeed without one.
export async function checkToken() {
  const token = sessionStorage.getItem(TOKEN);
  const headers = { Authorization: `Bearer ${token}` };
  const state = token !== null && await fetch("api/sign-in", { headers }).then((response) => response.json()).catch(() => null);
  if (token !== sessionStorage.getItem(TOKEN)) return;
  tokenRole = state?.role ?? null;
  if (tokenRole === "anonymous") forgetToken(token);
}

export function setSignIn(token) {
  sessionStorage.removeItem(TOKEN);
  localStorage.setItem(SIGN_IN, token);
  wasTokenRejected = false;
  announce();
}

export function hasSignIn() {
  return localStorage.getItem(SIGN_IN) !== null;
}

export function forgetCredentials() {
  sessionStorage.removeItem(TOKEN);
  localStorage.removeItem(SIGN_IN);
}

// Fetch with the sign-in, which permits everything, or else with this tab's token.
async function fetchAuthorized(path, options) {
  const tokens = [localStorage.getItem(SIGN_IN), sessionStorage.getItem(TOKEN)].filter(Boolean);
  let response;
  do {
    const token = tokens.shift();
    const authorization = token ? { Authorization: `Bearer ${token}` } : {};
    response = await fetch(path, { ...options, headers: { ...options.headers, ...authorization } }).catch(unreachable);
    if (response.headers.get("WWW-Authenticate")?.includes('error="invalid_token"')) forgetToken(token);
  } while (response.status === 401 && tokens.length);
  return response;
}

// Forget a rejected token, such as that of an earlier server at this address, unless it has been replaced.
function forgetToken(token) {
  if (token !== sessionStorage.getItem(TOKEN)) return;
  sessionStorage.removeItem(TOKEN);
  tokenRole = null;
  wasTokenRejected = true;
}

// Send a request and return its JSON response. Throws Unauthorized, Unreachable, or an Error with the server's message,
// the `actions` or the `command` that it suggests, the `fields` that it concerns, whether it `isFinal`, and the HTTP `status`.
export async function send(method, path, body) {
  const json = body === undefined ? {} : { "Content-Type": "application/json" };
  const response = await fetchAuthorized(path, {
    method,
    headers: json,
    body: body === undefined ? undefined : JSON.stringify(body),
  });
  if (response.status === 401) throw new Unauthorized();
  if (!response.ok) {
    const { actions, command, fields, is_final: isFinal } = await response.clone().json().catch(() => ({}));
    throw Object.assign(new Error(await reason(response)), { actions, command, fields, isFinal, status: response.status });
  }
  return JSON.parse(await response.text().catch(unreachable));
}

async function reason(response) {
  const text = await response.text().catch(unreachable);
  try {
    const { form_detail: forForm, detail } = JSON.parse(text);
    if (forForm) return forForm;
    return typeof detail === "string" ? detail : detail.map((one) => one.msg).join("; ");
  } catch {
    return text || `the server responded with status ${response.status}`;
  }
}

// Follow the status stream, and reconnect when it breaks. `onEvent(event, value)` receives its events,
// "opened", and "lost" with the server's error message, if any. Returns when the credentials are rejected.
//
// A hidden tab closes its stream, because all tabs of a browser share six connections per server.
export async function follow(onEvent) {
  for (;;) {
    if (document.hidden) await new Promise((resolve) => onNextChange(resolve));
    let why = null;
    let isLost = true;
    const abort = new AbortController();
    onNextChange(() => abort.abort(), abort.signal);
    let isReplaced = false;
    credentials.addEventListener("change", () => { isReplaced = true; abort.abort(); }, { signal: abort.signal });
    let silence = setTimeout(() => abort.abort(), SILENCE_MS);
    try {
      const response = await fetchAuthorized("api/stream", { signal: abort.signal });
      if (response.status === 401) return abort.abort();
      if (response.ok) onEvent("opened");
      if (!response.ok) why = await reason(response);
      else for await (const [event, value] of eventsOf(response.body)) {
        clearTimeout(silence);
        silence = setTimeout(() => abort.abort(), SILENCE_MS);
        onEvent(event, value);
      }
      // The server also ends the stream when its sign-in ends, as after a change of the password.
      if (response.ok && hasSignIn()) isLost = (await send("GET", "api/sign-in").catch(() => null))?.is_signed_in ?? true;
    } catch (error) {
      isLost = error instanceof Unreachable;
      if (!isLost) reportError(error);
    }
    clearTimeout(silence);
    abort.abort();
    if (document.hidden || isReplaced) continue;
    if (isLost) onEvent("lost", why);
    await new Promise((resolve) => setTimeout(resolve, RETRY_MS));
  }
}

// Call `callback` the next time that the tab is hidden or shown.
function onNextChange(callback, signal) {
  document.addEventListener("visibilitychange", callback, { once: true, signal });
}

// Parse server-sent events. EventSource would be simpler, but cannot send a token.
async function* eventsOf(body) {
  const reader = body.pipeThrough(new TextDecoderStream()).getReader();
  let rest = "";
  for (;;) {
    const { done, value } = await reader.read().catch(unreachable);
    if (done) return;
    const blocks = (rest + value.replaceAll("\r", "")).split("\n\n");
    rest = blocks.pop();
    for (const block of blocks) {
      const event = /^event: ?(.*)$/m.exec(block)?.[1];
      const data = [...block.matchAll(/^data: ?(.*)$/gm)].map((line) => line[1]).join("\n");
      if (event && data) yield [event, JSON.parse(data)];
    }
  }
}
