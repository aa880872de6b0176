// The URL fragment selects the view, so every view can be linked: #/disks, #/disks/data.

// Return the current view, and the name of the object that it shows, or null for its list.
export function route() {
  const [, view, name] = /^#\/([^/]*)(?:\/(.+))?$/.exec(location.hash) ?? [];
  return { view: view || "overview", name: name === undefined ? null : decode(name) };
}

export function href(view, name = null) {
  return name === null ? `#/${view}` : `#/${view}/${encodeURIComponent(name).replaceAll("%3A", ":")}`;
}

function decode(text) {
  try {
    return decodeURIComponent(text);
  } catch { // a stray percent sign
    return text;
  }
}
