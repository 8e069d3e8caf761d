// The state that pages share. Every change renders the page again.

export const state = {
  language: localStorage.getItem("language") ?? (navigator.language.startsWith("zh") ? "zh" : "en"),
  theme: localStorage.getItem("theme") ?? (matchMedia("(prefers-color-scheme: dark)").matches ? "dark" : "light"),
  reasons: {},
  defaultNamespace: null,
  isLocal: false,
  route: null,
  data: null,
  error: null,
  updatedAt: null,
  operator: null,
  axis: "step",
  rankMetric: "health",
};

/** These fields are reset when another page opens. */
export const PAGE_DEFAULTS = { data: null, error: null, range: "all", zoom: null, selectedRank: null, copied: null };

export function update(changes = {}) {
  Object.assign(state, changes);
  dispatchEvent(new Event("statechange"));
}

/** Return an option from the address, such as `metric` in `#/compare?metric=loss`. */
export const getOption = (name, fallback = null) => new URLSearchParams(location.hash.split("?")[1]).get(name) ?? fallback;

/** Change options in the address without loading the page again. A value of null removes an option. */
export function setOptions(options, changes = {}) {
  const [path, text] = location.hash.split("?");
  const query = new URLSearchParams(text);
  for (const [name, value] of Object.entries(options)) {
    if (value == null) query.delete(name);
    else query.set(name, value);
  }
  const readable = String(query).replaceAll("%2F", "/").replaceAll("%2C", ",");
  history.replaceState(null, "", readable ? `${path}?${readable}` : path);
  update(changes);
}
