// The list of topics, and one topic with its tabs.

import { get, topicPath } from "./api.js";
import { actions, badge, breadcrumb, button, card, empty, filterBox, h, heading, muted, prose, table, tabs, tiles } from "./dom.js";
import { bytes, count, duration, topicLink } from "./format.js";
import { groupsTable } from "./groups.js";
import { messagesTab } from "./messages.js";
import { segmentsTab } from "./segments.js";
import { addPartitions, createTopic, deleteRecords, deleteTopic, editSetting, produceRecord } from "./topic-actions.js";
import { diagnosis } from "./transactions.js";

function health(topic) {
  if (topic.leaderless) return badge("critical", `${topic.leaderless} without a leader`);
  if (topic.stuck) return h("a", { href: topicLink(topic.name, "why") }, badge("warning", "stuck transaction"));
  if (topic.under_replicated) return badge("warning", `${topic.under_replicated} under-replicated`);
  return topic.stuck === null ? badge("neutral", "open transaction") : badge("good", "healthy");
}

const heldBack = (topic, offsets, stuck) =>
  offsets ? h("a", { class: stuck && "warning toned", href: topicLink(topic, "why") }, count(offsets)) : muted(count(offsets));

export const topicsPage = {
  title: () => "Topics",
  load: () => get("topics"),
  render: (topics, view) => [
    heading("Topics", "Records above the last stable offset are held back from read_committed consumers."),
    card(`${count(topics.length)} in total`, [filterBox(view, "Filter topics"), button("Create topic", () => createTopic(view), "primary")],
      table([
        ["Name", (one) => h("a", { href: topicLink(one.name) }, one.name), "fill", (one) => one.name],
        ["Status", health],
        ["Partitions", (one) => count(one.partitions), "number", (one) => one.partitions],
        ["Replicas", (one) => count(one.replication_factor), "number"],
        ["Offsets", (one) => count(one.offsets), "number", (one) => one.offsets],
        ["Held back", (one) => heldBack(one.name, one.unstable_offsets, one.stuck), "number"],
        ["Size", (one) => bytes(one.size_bytes), "number", (one) => one.size_bytes],
      ], topics.filter((one) => one.name.toLowerCase().includes(view.state.filter ?? "")), {
        id: (one) => one.name, view,
        otherwise: topics.length
          ? empty("No topic matches the filter")
          : empty("No topics yet", "Create one here, with ", h("code", {}, "sealog topic create NAME"), " or with any Kafka client."),
      })),
  ],
};

const partitionsTab = {
  render: ({ detail }, view) => card("Partitions", button("Add partitions", () => addPartitions(view, detail.summary)), table([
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
    ["Held back", (one) => heldBack(detail.summary.name, one.high_watermark && one.high_watermark - one.last_stable_offset, one.stuck), "number"],
    ["Size", (one) => bytes(one.size_bytes), "number"],
  ], detail.partitions)),
};

function inUnits({ name, value }) {
  const format = { ms: duration, bytes }[name.split(".").at(-1)];
  return format && value >= 1000 && badge("neutral", Number.isSafeInteger(Number(value)) ? format(Number(value)) : "unlimited");
}

const settingsTab = {
  render: ({ detail }, view) => card("Settings", filterBox(view, "Filter settings"), table([
    ["Name", (one) => [h("p", {}, h("strong", {}, one.name)), h("small", { class: "muted" }, prose(one.documentation))], "wrap"],
    ["Value", (one) => [h("code", {}, one.value ?? "–"), " ", inUnits(one), " ", !one.is_default && badge("accent", "set on topic")]],
    ["", (one) => button("Edit", () => editSetting(view, detail.summary, one)), "number"],
  ], detail.settings.filter((one) => one.name.includes(view.state.filter ?? "")), {
    id: (one) => one.name,
    otherwise: empty(detail.settings.length ? "No setting matches the filter" : "You may not see this topic's settings"),
  })),
};

const consumersTab = {
  load: async ({ topic }) => (await get("groups")).filter((one) => one.topics.includes(topic)),
  render: ({ content }, view) => card("Consumer groups", muted("The lag covers all of a group's topics."),
    groupsTable(content, view, empty("No consumer group reads this topic"))),
};

const whyTab = {
  load: ({ topic }) => get(topicPath(topic, "why")),
  render: ({ content }, view) => diagnosis(content, view),
};

const TABS = {
  messages: ["Messages", messagesTab],
  partitions: ["Partitions", partitionsTab],
  consumers: ["Consumers", consumersTab],
  segments: ["Segments", segmentsTab],
  why: ["Why is my consumer stuck?", whyTab],
  settings: ["Settings", settingsTab],
};

export const topicPage = {
  title: ({ topic }) => topic,
  async load(state, view) {
    const tab = state.tab ?? "messages";
    // A tab that fails, for example on a partition without a leader, must not hide the other tabs.
    const attempt = TABS[tab][1].load?.(state, view).then((content) => ({ content }), (failure) => ({ failure }));
    return { tab, detail: await get(topicPath(state.topic)), ...(await attempt) };
  },
  render(data, view) {
    const { summary } = data.detail;
    const tab = TABS[data.tab][1];
    return [
      breadcrumb("#/topics", "All topics"),
      heading(summary.name, null, health(summary), actions(
        button("Delete records", () => deleteRecords(view, summary), "danger"),
        button("Delete topic", () => deleteTopic(view, summary), "danger"),
        button("Produce record", () => produceRecord(view, summary), "primary"))),
      tiles(
        ["Partitions", count(summary.partitions)],
        ["Replication factor", count(summary.replication_factor)],
        ["Offsets", count(summary.offsets)],
        ["Held back by transactions", count(summary.unstable_offsets), summary.stuck && "warning"],
        ["Size", bytes(summary.size_bytes)],
      ),
      tabs(Object.entries(TABS).map(([name, [label]]) => [label, topicLink(summary.name, name), name === data.tab])),
      h("div", { class: "stack", "data-id": data.tab },
        data.failure && !tab.rendersFailure ? empty("This tab could not be loaded", data.failure.message) : tab.render(data, view)),
    ];
  },
};
