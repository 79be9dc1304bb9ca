// The address after "#" holds the view, the search, the order and the page, so that each can be
// bookmarked and the browser's Back button works.

export function place() {
  const [, name, query] = /^#?([^?]*)\??(.*)$/s.exec(location.hash);
  return { name: name || "overview", query: new URLSearchParams(query) };
}

export function linkTo(name, query) {
  const words = new URLSearchParams(query).toString();
  return `#${name}${words ? `?${words}` : ""}`;
}

// Returns the current view's address with some parameters changed. An empty value removes one.
export function linkWith(changes) {
  const { name, query } = place();
  for (const [parameter, value] of Object.entries(changes)) {
    if (value) query.set(parameter, value);
    else query.delete(parameter);
  }
  return linkTo(name, query);
}
