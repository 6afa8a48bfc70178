// The message browser. It shows what read_uncommitted shows, with each record's transaction outcome.

import { get, topicPath } from "./api.js";
import { badge, card, empty, h, muted, openDialog, spacer, table } from "./dom.js";
import { bytes, count, timestamp } from "./format.js";

const PAGE_SIZE = 50;
const OUTCOME_TONES = { committed: "good", aborted: "critical", undecided: "warning" };

const hex = (base64) => [...atob(base64)].map((one) => one.charCodeAt(0).toString(16).padStart(2, "0")).join(" ");
const asText = (payload) => (payload.encoding === "text" ? payload.data : hex(payload.data));

function preview(payload) {
  if (!payload) return muted("null");
  if (!payload.size) return muted("empty");
  return [payload.encoding !== "text" && [badge("neutral", "binary"), " "], h("span", { class: "mono" }, asText(payload).slice(0, 300))];
}

/** Indents JSON. Numbers keep their source text, since JavaScript would round those above 2^53. */
function pretty(text) {
  try {
    const exact = (_, value, { source }) => (typeof value === "number" ? JSON.rawJSON(source) : value);
    return JSON.stringify(JSON.parse(text, exact), null, 2);
  } catch {
    return text;
  }
}

const field = (name, payload) =>
  h("div", {}, h("strong", {}, name), " ",
    payload && muted(bytes(payload.size), payload.truncated && ", only the beginning is shown"),
    h("pre", {}, payload ? pretty(asText(payload)) : muted("null")));

const outcome = (message) =>
  message.outcome === "plain" ? muted("none") : badge(OUTCOME_TONES[message.outcome], message.outcome);

function showMessage(message) {
  const dialog = openDialog("wide",
    h("div", { class: "row" }, h("h2", {}, `Offset ${count(message.offset)}`), message.outcome !== "plain" && outcome(message),
      muted(timestamp(message.timestamp_ms), message.producer_id >= 0 && ` · producer ${message.producer_id}`),
      spacer(), h("button", { onclick: () => dialog.close() }, "Close")),
    h("div", {}, field("Key", message.key), field("Value", message.value),
      message.headers.map(([name, value]) => field(`Header ${name}`, value))));
}

function controls(detail, page, view) {
  const go = (label, offset, disabled) => h("button", { disabled: !page || disabled, onclick: () => view.set({ offset }) }, label);
  return [
    h("label", {}, "Partition",
      h("select", { onchange: (event) => view.set({ partition: event.target.value, offset: null }) },
        detail.partitions.map(({ partition }) => h("option", { selected: partition === Number(view.state.partition) }, partition)))),
    h("input", {
      type: "number", min: 0, placeholder: "Go to offset", "aria-label": "Go to offset",
      onchange: (event) => view.set({ offset: event.target.value || null }),
    }),
    go("Oldest", 0, page?.start_offset <= page?.log_start_offset),
    go("Older", Math.max(page?.start_offset - PAGE_SIZE, 0), page?.start_offset <= page?.log_start_offset),
    go("Newer", page?.next_offset, page?.next_offset >= page?.high_watermark),
    go("Follow newest", null, view.state.offset == null),
  ];
}

export const messagesTab = {
  rendersFailure: true,
  load: ({ topic, partition, offset }) => get(topicPath(topic, "messages"), { partition, offset, limit: PAGE_SIZE }),
  render: ({ detail, content: page, failure }, view) =>
    card(page ? ["Newest first ", muted(`· last stable offset ${count(page.last_stable_offset)}`)] : "Messages",
      controls(detail, page, view),
      failure ? empty("This partition could not be read", failure.message) : table([
        ["Offset", (one) => h("button", { class: "link", onclick: () => showMessage(one) }, count(one.offset)), "number"],
        ["Time", (one) => muted(timestamp(one.timestamp_ms))],
        ["Transaction", outcome],
        ["Key", (one) => preview(one.key), "clip"],
        ["Value", (one) => preview(one.value), "fill"],
      ], page.messages.toReversed(), {
        id: (one) => one.offset,
        rowClass: (one) => one.outcome,
        otherwise: empty("No records here", page.high_watermark > page.log_start_offset
          ? "Choose another offset." : "This partition is empty. New records appear as they are written."),
      })),
};
