// The dialogs that change a consumer group.

import { get, post } from "./api.js";
import { confirmAction, h, muted, notice, table, toast } from "./dom.js";
import { count, plural } from "./format.js";
import { field, fields, input, previewAction, select, targetFields, targetOf } from "./forms.js";
import { contents } from "./record.js";

export const TARGETS = [
  ["start", "The start"], ["end", "The end"], ["time", "A time"], ["offset", "An offset"], ["shift", "A shift from the committed offset"],
];

function effect({ current, offset }) {
  if (current == null || current === offset) return muted(current == null ? "first commit" : "unchanged");
  return offset > current ? h("span", { class: "warning toned" }, `skips ${count(offset - current)}`) : `reads ${count(current - offset)} again`;
}

export const movesTable = (moves, position = "Committed") => table([
  ["Topic", (one) => one.topic, "clip"],
  ["Partition", (one) => one.partition, "number"],
  [position, (one) => count(one.current), "number"],
  ["New offset", (one) => h("strong", {}, count(one.offset)), "number"],
  ["Effect", effect],
  ["New lag", (one) => count(one.remaining), "number"],
], moves);

export const membersNotice = (group) =>
  group.members > 0 && notice("warning", `Stop the consumers first: this group has ${plural(group.members, "member")}.`);

export const resetOffsets = (view, group) => previewAction(view, {
  title: `Reset the offsets of ${group.name}`, action: "Reset offsets",
  body: [
    membersNotice(group),
    fields(
      field("Topic", group.topics.length
        ? select("topic", [["", "All of the group's topics"], ...group.topics.map((one) => [one, one])]) : input("topic", { required: true })),
      field("Partition", input("partition", { type: "number", min: 0, placeholder: "All partitions" }))),
    targetFields("Move to", TARGETS),
  ],
  plan: (values) => get("group/seek", { name: group.name, to: targetOf(values), topic: values.topic || null, partition: values.partition || null }),
  show: (moves) => movesTable(moves),
  async run(moves) {
    await post("group/offsets", { name: group.name, moves });
    return `Moved ${plural(moves.length, "offset")} of ${group.name}.`;
  },
});

/** Move one of `groups` past a record. Without `at.offset`, that is the next record that the group would receive. */
export const skipRecord = (view, groups, at) => previewAction(view, {
  title: `Skip a record of ${at.topic}, partition ${at.partition}`, action: "Skip record", tone: "critical",
  body: field("Consumer group", select("name", groups.map(({ name }) => [name, name]))),
  plan: async ({ name }) => ({ name, ...(await get("group/skip", { name, ...at })) }),
  show: ({ name, move, record, also_skipped: others }) => [
    membersNotice(groups.find((one) => one.name === name)),
    others > 0 && notice("warning", `The group has not reached this record. It also skips the ${plural(others, "offset")} before it.`),
    movesTable([move]),
    h("p", {}, `The record at offset ${record.offset} stays in the topic, but this group will not process it.`),
    contents(record),
  ],
  async run({ name, move, record }) {
    await post("group/offsets", { name, moves: [move] });
    return `Moved ${name} past offset ${record.offset}.`;
  },
});

export const skipForAGroup = (view, at) => get("groups").then((all) => {
  // A group that failed on its very first record has no topics yet.
  const groups = [...all.filter((one) => one.topics.includes(at.topic)), ...all.filter((one) => !one.topics.length)];
  return groups.length ? skipRecord(view, groups, at) : toast(`No consumer group that you may see reads ${at.topic}.`);
}, (error) => toast(error.message));

export const deleteGroup = (view, group) => confirmAction(view, {
  title: `Delete the group ${group.name}?`, action: "Delete group", tone: "critical",
  body: [membersNotice(group), h("p", {}, "Its committed offsets are deleted. A consumer that joins it later starts where auto.offset.reset says.")],
  async run() {
    await post("group/delete", { name: group.name });
    location.hash = "#/groups";
    return `Deleted the group ${group.name}.`;
  },
});
