// Consumer groups and their lag.

import { get } from "./api.js";
import { badge, card, empty, filterBox, h, heading, meter, muted, notice, prose, table, tiles } from "./dom.js";
import { count, groupLink, plural, topicLink } from "./format.js";

const state = (group) => badge({ Stable: "good", Empty: "neutral" }[group.state] ?? "warning", group.state);

function lagCell(rows) {
  const largest = rows.reduce((most, one) => Math.max(most, one.lag ?? 0), 1);
  return (one) => [meter("warning", (one.lag ?? 0) / largest), count(one.lag)];
}

export const groupsPage = {
  title: () => "Consumer groups",
  load: () => get("groups"),
  render: (groups, view) => [
    heading("Consumer groups", "Lag is the high watermark minus the committed offset."),
    card(`${count(groups.length)} in total`, filterBox(view, "Filter groups"),
      table([
        ["Name", (one) => h("a", { href: groupLink(one.name) }, one.name), "clip"],
        ["State", state],
        ["Protocol", (one) => one.type],
        ["Members", (one) => count(one.members), "number"],
        ["Topics", (one) => one.topics.join(", "), "fill"],
        ["Lag", lagCell(groups)],
      ], groups.filter((one) => one.name.toLowerCase().includes(view.state.filter ?? "")), {
        id: (one) => one.name,
        otherwise: groups.length
          ? empty("No group matches the filter")
          : empty("No consumer groups yet", "A group appears when a consumer joins it or commits an offset."),
      })),
  ],
};

function findings({ summary, partitions }) {
  const blocked = [...Map.groupBy(partitions.filter((one) => one.blocked), (one) => one.topic)];
  if (blocked.length) {
    return blocked.map(([topic, all]) =>
      notice("warning", [h("strong", {}, `An open transaction holds this group back in ${plural(all.length, "partition")} of ${topic}. `),
        "The group has read everything up to the last stable offset."],
      h("a", { class: "button", href: topicLink(topic, "why") }, "Find the transaction")));
  }
  return summary.lag > 0 && !summary.members &&
    notice("neutral", [
      h("p", {}, "This group has lag and no members. Its consumers have stopped, or they assign partitions themselves."),
      h("p", { class: "muted" }, prose("Start them, or skip the backlog without processing it: `sealog group seek GROUP --to end`.")),
    ]);
}

export const groupPage = {
  title: ({ group }) => group,
  load: ({ group }) => get("group", { name: group }),
  render: (group) => [
    heading(group.summary.name, null, state(group.summary)),
    findings(group),
    tiles(
      ["Total lag", count(group.summary.lag), group.summary.lag > 0 && "warning"],
      ["Members", count(group.summary.members)],
      ["Partitions", count(group.partitions.length)],
      ["Protocol", group.summary.type],
    ),
    card("Partitions", null, table([
      ["Topic", (one) => h("a", { href: `${topicLink(one.topic)}?partition=${one.partition}&offset=${one.committed_offset ?? 0}` }, one.topic), "clip"],
      ["Partition", (one) => one.partition, "number"],
      ["Committed", (one) => count(one.committed_offset), "number"],
      ["Last stable offset", (one) => count(one.last_stable_offset), "number"],
      ["High watermark", (one) => count(one.high_watermark), "number"],
      ["Lag", lagCell(group.partitions)],
      ["Consumer", (one) => one.client_id ?? muted("unassigned"), "clip"],
    ], group.partitions, { otherwise: empty("No offsets and no assignments") })),
    card("Members", null, table([
      ["Client id", (one) => one.client_id, "clip"],
      ["Host", (one) => h("code", {}, one.host)],
      ["Member id", (one) => h("code", {}, one.member_id), "clip"],
      ["Assignment", (one) => one.partitions.map(([topic, index]) => `${topic}-${index}`).join(", "), "fill"],
    ], group.members, { otherwise: empty("No members") })),
  ],
};
