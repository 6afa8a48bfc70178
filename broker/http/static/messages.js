// The message browser and search. They show what read_uncommitted shows, with each record's transaction outcome.

import { get, topicPath } from "./api.js";
import { button, card, empty, h, muted, notice, openDialog, spacer, table, toast, update } from "./dom.js";
import { count, plural, timestamp } from "./format.js";
import { field, input, partitionOptions, select, valuesOf } from "./forms.js";
import { skipForAGroup } from "./group-actions.js";
import { contents, outcome, preview } from "./record.js";
import { MAX_MATCHES, Search } from "./search.js";

const PAGE_SIZE = 50;

function showMessage(view, message) {
  const { partition, offset } = message;
  const body = h("div", {}, contents(message));
  const dialog = openDialog("drawer",
    h("div", { class: "row" }, h("h2", {}, `Partition ${partition}, offset ${offset}`),
      message.outcome !== "plain" && outcome(message), spacer(), button("Close", () => dialog.close())),
    h("div", { class: "row" },
      muted(timestamp(message.timestamp_ms), message.producer_id >= 0 && ` · producer ${message.producer_id}`), spacer(),
      button("Move a group past this record", () => {
        dialog.close();
        skipForAGroup(view, { topic: view.state.topic, partition, offset });
      })),
    body);
  dialog.setAttribute("closedby", "any");
  if (message.key?.truncated || message.value?.truncated) {
    get(topicPath(view.state.topic, "messages"), { partition, offset, end: offset + 1, limit: 1 })
      .then((page) => update(body, contents(page.messages[0] ?? message)), (error) => toast(error.message));
  }
}

const records = (view, messages, otherwise) =>
  table([
    ["Time", (one) => muted(timestamp(one.timestamp_ms))],
    ["Partition", (one) => one.partition, "number"],
    ["Offset", (one) => h("button", { class: "link" }, one.offset), "number"],
    ["Transaction", outcome],
    ["Key", (one) => preview(one.key), "clip"],
    ["Value", (one) => preview(one.value), "fill"],
  ], messages, {
    id: (one) => `${one.partition}/${one.offset}`, rowClass: (one) => `clickable ${one.outcome}`,
    onclick: (one) => showMessage(view, one), otherwise,
  });

function searchForm(detail, view) {
  function onsubmit(event) {
    event.preventDefault();
    const given = Object.entries(valuesOf(event.target)).filter(([, value]) => value !== "");
    const query = given.map(([name, value]) => [name, name.endsWith("_ms") ? Math.max(Date.parse(value), 0) : value]);
    view.search?.stop();
    view.search = new Search(view, Object.fromEntries(query));
    view.search.resume();
  }
  function onchange(event) {
    view.set({ partition: event.target.value || null, offset: null });
    if (view.search) event.target.form.requestSubmit();
  }
  return h("form", { class: "card search", role: "search", onsubmit },
    field("Key", input("key", { placeholder: "Exact key" })),
    field("Text", input("text", { placeholder: "Anywhere" })),
    field("Header", input("header", { placeholder: "name=value" })),
    field("From", input("since_ms", { type: "datetime-local" })),
    field("Until", input("until_ms", { type: "datetime-local" })),
    field("Partition", select("partition", partitionOptions(detail.partitions.length, "All"), { onchange }, view.state.partition)),
    h("button", { class: "primary" }, "Search"));
}

const unavailableNotice = (partitions) =>
  partitions?.length > 0 && notice("critical", `No leader answers for partition ${partitions.join(", ")}, so its records are missing here.`);

function results(search, view) {
  function clear() {
    search.stop();
    view.search = null;
    for (const one of document.querySelectorAll("form.search input")) one.value = "";
    view.set({});
  }
  const state = search.running ? "Searching" : search.finished ? "Finished" : "Stopped";
  const isFull = search.messages.length >= MAX_MATCHES && !search.finished;
  return [
    card([`${plural(search.messages.length, "record")} found `, muted(`· ${state}: ${count(search.searched)} of ${count(search.total)} offsets`)],
      [
        h("progress", { max: search.total || 1, value: search.searched, "aria-label": "Progress of the search" }),
        search.running ? button("Stop", () => search.stop(), "danger") : !search.finished && !isFull && button("Continue", () => search.resume()),
        button("Clear", clear),
      ],
      h("div", { class: "body stack" },
        search.failure && notice("critical", search.failure.message),
        isFull && notice("neutral", "That is as many as the console shows. Narrow the search, or use sealog topic search."),
        unavailableNotice(search.unavailable),
        search.undecoded > 0 && notice("warning",
          `${plural(search.undecoded, "other record")} could only be searched as raw bytes: ${search.decodeError}`)),
      records(view, search.messages.toSorted((one, other) => other.timestamp_ms - one.timestamp_ms || other.offset - one.offset),
        empty(search.finished ? "No record matches" : "No match so far"))),
  ];
}

function pager(page, view) {
  const go = (label, offset, disabled) => h("button", { disabled, onclick: () => view.set({ offset }) }, label);
  const atStart = page.start_offset <= page.log_start_offset;
  return [
    h("input", {
      type: "number", min: 0, placeholder: "Go to offset", "aria-label": "Go to offset",
      onchange: (event) => view.set({ offset: event.target.value || null }),
    }),
    go("Oldest", 0, atStart),
    go("Older", Math.max(page.start_offset - PAGE_SIZE, 0), atStart),
    go("Newer", page.next_offset, page.next_offset >= page.high_watermark),
    go("Follow newest", null, view.state.offset == null),
  ];
}

function browser(page, view) {
  const rows = (hint) => records(view, page.messages.toReversed(), empty("No records here", hint));
  if ("next_offset" in page) {
    return card(["Newest first ", muted(`· last stable offset ${count(page.last_stable_offset)}`)], pager(page, view),
      rows(page.high_watermark > page.log_start_offset ? "Choose another offset." : "This partition is empty. New records appear as they are written."));
  }
  return [
    unavailableNotice(page.unavailable),
    card(["The newest records of each partition ", page.omitted > 0 && muted(`· ${plural(page.omitted, "partition")} not shown`)],
      muted("Choose a partition to page through it."), rows("New records appear as they are written.")),
  ];
}

export const messagesTab = {
  rendersFailure: true,
  load: async ({ topic, partition, offset }, view) => {
    if (view.search) return null;
    return partition == null ? get(topicPath(topic, "newest")) : get(topicPath(topic, "messages"), { partition, offset, limit: PAGE_SIZE });
  },
  render: ({ detail, content, failure }, view) => [
    searchForm(detail, view),
    view.search ? results(view.search, view)
      : failure ? card("Messages", null, empty("The records could not be read", failure.message)) : content && browser(content, view),
  ],
};
