// The JSON admin API. Paths are relative, so the console also works behind a proxy that adds a prefix.

// A transaction's `sequence` can exceed 2^53, where JavaScript would round it. The console keeps it as text.
const parse = (text) => JSON.parse(text, (key, value, context) => (key === "sequence" && value !== null ? context.source : value));
const encode = (body) => JSON.stringify(body, (key, value) => (key === "sequence" && value ? JSON.rawJSON(value) : value));

async function call(path, options) {
  let response;
  try {
    // Built from `location`, because fetch refuses a base URL that contains a user name.
    response = await fetch(new URL(`api/v1/${path}`, location.origin + location.pathname), options);
  } catch {
    throw new Error("The broker does not answer. Check that it is running.");
  }
  const body = await response.text().then(parse).catch(() => ({ message: `The server answered with status ${response.status}.` }));
  options.signal?.throwIfAborted();
  if (!response.ok) throw new Error(body.message);
  return body;
}

export function get(path, query = {}, signal = null) {
  const given = Object.entries(query).filter(([, value]) => value != null);
  return call(given.length ? `${path}?${new URLSearchParams(given)}` : path, { signal });
}

export const post = (path, body) =>
  call(path, { method: "POST", headers: { "Content-Type": "application/json" }, body: encode(body) });

export const topicPath = (topic, rest = "") => `topics/${encodeURIComponent(topic)}${rest && `/${rest}`}`;
