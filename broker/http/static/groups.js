// Consumer groups and their lag.

import { get } from "./api.js";
import { actions, badge, breadcrumb, button, card, empty, filterBox, h, heading, meter, muted, notice, table, tiles } from "./dom.js";
import { count, groupLink, plural, topicLink } from "./format.js";
import { deleteGroup, resetOffsets, skipRecord } from "./group-actions.js";

const state = (group) => badge({ Stable: "good", Empty: "neutral" }[group.state] ?? "warning", group.state);

/** Of a group or a partition. A sum with unknown parts is marked, because it would look like progress. */
function lag(one) {
  if (one.lag != null && one.lag_is_complete !== false) return count(one.lag);
  return one.lag ? [`≥ ${count(one.lag)} `, badge("warning", "incomplete")] : badge("warning", "unknown");
}

function lagCell(rows) {
  const largest = rows.reduce((most, one) => Math.max(most, one.lag ?? 0), 1);
  return (one) => [meter("warning", (one.lag ?? 0) / largest), lag(one)];
}

export const groupsTable = (groups, view, otherwise) =>
  table([
    ["Name", (one) => h("a", { href: groupLink(one.name) }, one.name), "clip", (one) => one.name],
    ["State", state],
    ["Protocol", (one) => one.type],
    ["Members", (one) => count(one.members), "number", (one) => one.members],
    ["Topics", (one) => one.topics.join(", "), "fill"],
    ["Lag", lagCell(groups), null, (one) => (one.lag_is_complete ? one.lag : Infinity)],
  ], groups, { id: (one) => one.name, view, otherwise });

export const groupsPage = {
  title: () => "Consumer groups",
  load: () => get("groups"),
  render: (groups, view) => [
    heading("Consumer groups", "Lag is the high watermark minus the committed offset, or minus the log start if nothing is committed."),
    card(`${count(groups.length)} in total`, filterBox(view, "Filter groups"),
      groupsTable(groups.filter((one) => one.name.toLowerCase().includes(view.state.filter ?? "")), view, groups.length
        ? empty("No group matches the filter")
        : empty("No consumer groups yet", "A group appears when a consumer joins it or commits an offset."))),
  ],
};

function findings({ summary, partitions }) {
  const blocked = [...Map.groupBy(partitions.filter((one) => one.stuck), (one) => one.topic)];
  if (blocked.length) {
    return blocked.map(([topic, all]) =>
      notice("warning", [h("strong", {}, `An open transaction holds this group back in ${plural(all.length, "partition")} of ${topic}. `),
        "The group has read everything up to the last stable offset."],
      h("a", { class: "button", href: topicLink(topic, "why") }, "Find the transaction")));
  }
  return summary.lag > 0 && !summary.members &&
    notice("neutral", [
      h("p", {}, "This group has lag and no members. Its consumers have stopped, or they assign partitions themselves."),
      h("p", { class: "muted" }, "Start them. If they fail on a record, skip it below."),
    ]);
}

export const groupPage = {
  title: ({ group }) => group,
  load: ({ group }) => get("group", { name: group }),
  render: (group, view) => [
    breadcrumb("#/groups", "All groups"),
    heading(group.summary.name, null, state(group.summary), actions(
      button("Delete group", () => deleteGroup(view, group.summary), "danger"),
      button("Reset offsets", () => resetOffsets(view, group.summary), "primary"))),
    group.partitions.some((one) => one.lag == null) && notice("warning",
      "The lag of some partitions is unknown, because their leaders do not answer. The real total may be higher."),
    findings(group),
    tiles(
      ["Total lag", lag(group.summary), group.summary.lag > 0 && "warning"],
      ["Members", count(group.summary.members)],
      ["Partitions", count(group.partitions.length)],
      ["Protocol", group.summary.type],
    ),
    card("Partitions", null, table([
      ["Topic", (one) => h("a", { href: `${topicLink(one.topic)}?partition=${one.partition}&offset=${one.committed_offset ?? 0}` }, one.topic), "clip"],
      ["Partition", (one) => one.partition, "number"],
      ["Committed", (one) => (one.committed_offset == null ? muted("never") : count(one.committed_offset)), "number"],
      ["Last stable offset", (one) => count(one.last_stable_offset), "number"],
      ["High watermark", (one) => count(one.high_watermark), "number"],
      ["Lag", lagCell(group.partitions)],
      ["Consumer", (one) => one.client_id ?? muted("unassigned"), "clip"],
      ["", ({ topic, partition, lag: waiting, blocked }) =>
        waiting > 0 && !blocked && button("Skip a record", () => skipRecord(view, [group.summary], { topic, partition })), "number"],
    ], group.partitions, { id: (one) => `${one.topic}/${one.partition}`, otherwise: empty("No offsets and no assignments") })),
    card("Members", null, table([
      ["Client id", (one) => one.client_id, "clip"],
      ["Host", (one) => h("code", {}, one.host)],
      ["Member id", (one) => h("code", {}, one.member_id), "clip"],
      ["Assignment", (one) => one.partitions.map(([topic, index]) => `${topic}-${index}`).join(", "), "fill"],
    ], group.members, { otherwise: empty("No members") })),
  ],
};
