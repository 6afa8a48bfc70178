// How one record is shown: in a table cell, and in full.

import { badge, h, muted, spacer, toast } from "./dom.js";
import { bytes } from "./format.js";

const OUTCOME_TONES = { committed: "good", aborted: "critical", undecided: "warning" };
const FORMATS = { avro: "Avro", protobuf: "Protobuf", json: "JSON" };
const JSON_TOKEN = /"(?:[^"\\]|\\.)*"|\{\s*\}|\[\s*\]|[{}[\],:]|[^\s"{}[\],:]+/g;
const MAX_COLOURED_TOKENS = 20000;
const MAX_INDENT = 40;

const hex = (base64) => [...atob(base64)].map((one) => one.charCodeAt(0).toString(16).padStart(2, "0")).join(" ");
const asText = (payload) => (payload.encoding === "text" ? payload.data : hex(payload.data));

export const outcome = (message) =>
  message.outcome === "plain" ? muted("none") : badge(OUTCOME_TONES[message.outcome], message.outcome);

function formatBadge(payload) {
  if (payload.format) return payload.error ? badge("critical", "undecodable") : badge("second", FORMATS[payload.format]);
  return payload.encoding !== "text" && badge("neutral", "binary");
}

export function preview(payload) {
  if (!payload) return muted("null");
  if (!payload.size) return muted("empty");
  return [formatBadge(payload), " ", h("span", { class: "mono" }, asText(payload).slice(0, 300))];
}

/** Indents and colours JSON. It works on the text, because parsing would round large numbers and reorder keys. */
function formatted(text) {
  try {
    JSON.parse(text);
  } catch {
    return text;
  }
  const tokens = text.match(JSON_TOKEN);
  const coloured = tokens.length <= MAX_COLOURED_TOKENS;
  let depth = 0;
  const newline = () => `\n${"  ".repeat(Math.min(depth, MAX_INDENT))}`;
  const parts = tokens.map((token, index) => {
    const [opens, closes] = [token === "{" || token === "[", token === "}" || token === "]"];
    depth += opens - closes;
    if (opens || token === ",") return token + newline();
    if (closes) return newline() + token;
    if (token === ":") return ": ";
    const tone = tokens[index + 1] === ":" ? "accent" : token[0] === '"' ? "good" : "second";
    return coloured ? h("span", { class: `toned ${tone}` }, token) : token;
  });
  return coloured ? parts : parts.join("");
}

function part(name, payload) {
  const copy = () => navigator.clipboard.writeText(asText(payload)).then(() => toast("Copied."), (error) => toast(error.message));
  return h("div", {},
    h("div", { class: "row" }, h("strong", {}, name), payload && [
      formatBadge(payload),
      muted(payload.format && `schema ${payload.schema_id} · `, bytes(payload.size), payload.truncated && ", only the beginning is shown"),
      spacer(), navigator.clipboard && h("button", { type: "button", class: "link", onclick: copy }, "Copy"),
    ]),
    payload?.error && h("p", { class: "warning toned" }, `Not decoded with schema ${payload.schema_id}: ${payload.error}`),
    h("pre", {}, payload ? formatted(asText(payload)) : muted("null")));
}

export const contents = (message) =>
  h("div", {}, part("Key", message.key), part("Value", message.value),
    message.headers.map(([name, value]) => part(`Header ${name}`, value)));
