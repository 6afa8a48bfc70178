// The list of topics, and one topic with its tabs.

import { get, topicPath } from "./api.js";
import { badge, card, empty, filterBox, h, heading, muted, prose, table, tiles } from "./dom.js";
import { bytes, count, topicLink } from "./format.js";
import { messagesTab } from "./messages.js";
import { segmentsTab } from "./segments.js";
import { diagnosis } from "./transactions.js";

function health(topic) {
  if (topic.leaderless) return badge("critical", `${topic.leaderless} without a leader`);
  if (topic.under_replicated) return badge("warning", `${topic.under_replicated} under-replicated`);
  return badge("good", "healthy");
}

const heldBack = (topic, offsets) =>
  offsets ? h("a", { class: "warning toned", href: topicLink(topic, "why") }, count(offsets)) : muted(count(offsets));

export const topicsPage = {
  title: () => "Topics",
  load: () => get("topics"),
  render: (topics, view) => [
    heading("Topics", "Records above the last stable offset are held back from read_committed consumers."),
    card(`${count(topics.length)} in total`, filterBox(view, "Filter topics"),
      table([
        ["Name", (one) => h("a", { href: topicLink(one.name) }, one.name), "fill"],
        ["Status", health],
        ["Partitions", (one) => count(one.partitions), "number"],
        ["Replicas", (one) => count(one.replication_factor), "number"],
        ["Offsets", (one) => count(one.offsets), "number"],
        ["Held back", (one) => heldBack(one.name, one.unstable_offsets), "number"],
        ["Size", (one) => bytes(one.size_bytes), "number"],
      ], topics.filter((one) => one.name.toLowerCase().includes(view.state.filter ?? "")), {
        id: (one) => one.name,
        otherwise: topics.length
          ? empty("No topic matches the filter")
          : empty("No topics yet", "Create one with ", h("code", {}, "sealog topic create NAME"), " or with any Kafka client."),
      })),
  ],
};

const partitionsTab = {
  render: ({ detail }) => card("Partitions", null, table([
    ["Partition", (one) => h("a", { href: `${topicLink(detail.summary.name)}?partition=${one.partition}` }, one.partition)],
    ["Leader", (one) => (one.leader < 0 ? badge("critical", "none") : one.leader)],
    ["Replicas", (one) => one.replicas.map((node) =>
      [one.in_sync.includes(node) ? badge("neutral", node) : badge("warning", `node ${node} is out of sync`), " "])],
    ["Log start", (one) => count(one.log_start_offset), "number"],
    ...(detail.partitions.some((one) => one.uploaded_offset !== null) ? [
      ["Local start", (one) => count(one.local_start_offset), "number"],
      ["Uploaded", (one) => count(one.uploaded_offset), "number"],
    ] : []),
    ["Last stable offset", (one) => count(one.last_stable_offset), "number"],
    ["High watermark", (one) => count(one.high_watermark), "number"],
    ["Held back", (one) => heldBack(detail.summary.name, one.high_watermark && one.high_watermark - one.last_stable_offset), "number"],
    ["Size", (one) => bytes(one.size_bytes), "number"],
  ], detail.partitions)),
};

const settingsTab = {
  render: ({ detail }) => card("Settings", null, table([
    ["Name", (one) => h("code", {}, one.name)],
    ["Value", (one) => [h("code", {}, one.value ?? "–"), " ", !one.is_default && badge("accent", "set on topic")]],
    ["Meaning", (one) => muted(prose(one.documentation)), "wrap"],
  ], detail.settings, { otherwise: empty("You may not see this topic's settings") })),
};

const whyTab = {
  load: ({ topic }) => get(topicPath(topic, "why")),
  render: ({ content }, view) => diagnosis(content, view),
};

const TABS = {
  messages: ["Messages", messagesTab],
  partitions: ["Partitions", partitionsTab],
  segments: ["Segments", segmentsTab],
  why: ["Why is my consumer stuck?", whyTab],
  settings: ["Settings", settingsTab],
};

export const topicPage = {
  title: ({ topic }) => topic,
  async load(state) {
    const tab = state.tab ?? "messages";
    // A tab that fails, for example on a partition without a leader, must not hide the other tabs.
    const attempt = TABS[tab][1].load?.(state).then((content) => ({ content }), (failure) => ({ failure }));
    return { tab, detail: await get(topicPath(state.topic)), ...(await attempt) };
  },
  render(data, view) {
    const { summary } = data.detail;
    const tab = TABS[data.tab][1];
    return [
      heading(summary.name, null, health(summary)),
      tiles(
        ["Partitions", count(summary.partitions)],
        ["Replication factor", count(summary.replication_factor)],
        ["Offsets", count(summary.offsets)],
        ["Held back by transactions", count(summary.unstable_offsets), summary.unstable_offsets > 0 && "warning"],
        ["Size", bytes(summary.size_bytes)],
      ),
      h("div", { class: "tabs" }, Object.entries(TABS).map(([name, [label]]) =>
        h("a", { href: topicLink(summary.name, name), "aria-current": name === data.tab && "page" }, label))),
      h("div", { class: "stack", "data-id": data.tab },
        data.failure && !tab.rendersFailure ? empty("This tab could not be loaded", data.failure.message) : tab.render(data, view)),
    ];
  },
};
