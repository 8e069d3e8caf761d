// Requests to the local server. A request is given as the parts of its path, and an optional object of query parameters.

const storeResponses = new Map();

function buildUrl(parts) {
  const hasQuery = parts.at(-1)?.constructor === Object;
  const path = (hasQuery ? parts.slice(0, -1) : parts).map(encodeURIComponent).join("/");
  const query = String(new URLSearchParams(hasQuery ? parts.at(-1) : {}));
  return query ? `/api/${path}?${query}` : `/api/${path}`;
}

export async function request(...parts) {
  const token = localStorage.getItem("token");
  if (!token) throw { kind: "noToken" };
  const headers = { Authorization: `Bearer ${token}` };
  const response = await fetch(buildUrl(parts), { headers }).catch(() => {
    throw { kind: "server" };
  });
  const body = await response.json().catch(() => ({ kind: response.status === 404 ? "notFound" : "server" }));
  if (!response.ok) throw body;
  return body;
}

/** Reading the store can start a pod, so its response is reused until another page opens, even if it is an error. */
export function requestOnce(...parts) {
  const key = buildUrl(parts);
  const forget = (error) => {
    if (error.kind !== "store") storeResponses.delete(key);
    throw error;
  };
  if (!storeResponses.has(key)) storeResponses.set(key, request(...parts).catch(forget));
  return storeResponses.get(key);
}

export const requestSection = (section, ...parts) => (section === "runs" ? requestOnce : request)(section, ...parts);

export const forgetStoreResponses = () => storeResponses.clear();
