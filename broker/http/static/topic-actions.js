// The dialogs that create or change a topic. `topic` is a topic's summary.

import { get, post, topicPath } from "./api.js";
import { confirmAction, h, notice, prose, table } from "./dom.js";
import { count, plural } from "./format.js";
import {
  checkbox, field, fields, input, numberOr, pairs, partitionOptions, previewAction, select, targetFields, targetOf, textarea,
} from "./forms.js";

const DAY_MS = 86_400_000;
const RETENTIONS = [["", "Default"], [DAY_MS / 24, "1 hour"], [DAY_MS, "1 day"], [7 * DAY_MS, "7 days"], [30 * DAY_MS, "30 days"], [-1, "Forever"]];
const POLICIES = [["", "Default"], ["delete", "Delete"], ["compact", "Compact"], ["compact,delete", "Compact and delete"]];

export const createTopic = (view) => confirmAction(view, {
  title: "Create a topic", action: "Create topic",
  body: [
    field("Name", input("name", { required: true, maxlength: 249 })),
    fields(
      field("Partitions", input("partitions", { type: "number", min: 1, placeholder: "Default" })),
      field("Replication factor", input("replicas", { type: "number", min: 1, placeholder: "Default" }))),
    fields(field("Cleanup policy", select("cleanup.policy", POLICIES)), field("Retention", select("retention.ms", RETENTIONS))),
    field("Other settings", textarea("others", { placeholder: "max.message.bytes=2097152" }), "One NAME=VALUE per line."),
  ],
  async run({ name, partitions, replicas, others, ...chosen }) {
    const settings = Object.fromEntries([...Object.entries(chosen).filter(([, value]) => value), ...pairs(others)]);
    await post("topics", { name, partitions: numberOr(partitions), replication_factor: numberOr(replicas), settings });
    return `Created the topic ${name}.`;
  },
});

export const editSetting = (view, topic, setting) => confirmAction(view, {
  title: `Edit ${setting.name}`, action: "Save",
  body: [
    field("Value", input("value", { value: setting.value }), prose(setting.documentation)),
    !setting.is_default && checkbox("restore", "Restore the default instead"),
    /^(retention\.|cleanup\.policy)/.test(setting.name) && notice("warning", "This also applies to existing records, and may delete them."),
  ],
  async run({ value, restore }) {
    await post(topicPath(topic.name, "settings"), { [setting.name]: restore ? null : value });
    return `Saved ${setting.name}.`;
  },
});

export const addPartitions = (view, topic) => confirmAction(view, {
  title: `Add partitions to ${topic.name}`, action: "Add partitions",
  body: [
    field("New total", input("total", { type: "number", min: topic.partitions + 1, value: topic.partitions + 1, required: true }),
      `It has ${plural(topic.partitions, "partition")} now.`),
    notice("warning", "Keys will map to other partitions, so a key's new records may be read before its old ones. This cannot be undone."),
  ],
  async run({ total }) {
    await post(topicPath(topic.name, "partitions"), { total: Number(total) });
    return `${topic.name} has ${total} partitions.`;
  },
});

export const produceRecord = (view, topic) => confirmAction(view, {
  title: `Produce a record to ${topic.name}`, action: "Produce", wide: true,
  body: [
    fields(
      field("Key", input("key", { placeholder: "null" })),
      field("Partition", select("partition", partitionOptions(topic.partitions, "Chosen by the key")))),
    field("Value", textarea("value", { rows: 8 }), "Sent as UTF-8 text, without a schema. The topic's consumers will receive it."),
    checkbox("tombstone", "Send a tombstone (null) instead"),
    field("Headers", textarea("headers", { rows: 2, placeholder: "source=console" }), "One NAME=VALUE per line."),
  ],
  async run({ key, partition, value, tombstone, headers }) {
    const record = { key: key || null, value: tombstone ? null : value, headers: pairs(headers), partition: numberOr(partition) };
    const written = await post(topicPath(topic.name, "messages"), record);
    return `Wrote offset ${written.offset} of partition ${written.partition}.`;
  },
});

const deleted = (moves) => plural(moves.reduce((sum, one) => sum + one.offset - one.current, 0), "offset");

export const deleteRecords = (view, topic) => previewAction(view, {
  title: `Delete records of ${topic.name}`, action: "Delete records", tone: "critical",
  body: [
    field("Partition", select("partition", partitionOptions(topic.partitions))),
    targetFields("Delete everything before", [["time", "A time"], ["offset", "An offset"], ["end", "The end"]]),
  ],
  plan: (values) => get(topicPath(topic.name, "delete-records"), { before: targetOf(values), partition: values.partition || null }),
  show: (moves) => [
    table([
      ["Partition", (one) => one.partition],
      ["Log start", (one) => count(one.current), "number"],
      ["New log start", (one) => h("strong", {}, count(one.offset)), "number"],
      ["Deleted", (one) => count(one.offset - one.current), "number"],
      ["Kept", (one) => count(one.remaining), "number"],
    ], moves),
    notice("warning", `This deletes ${deleted(moves)} for every consumer, and cannot be undone.`),
  ],
  async run(moves) {
    await post(topicPath(topic.name, "delete-records"), Object.fromEntries(moves.map((one) => [one.partition, one.offset])));
    return `Deleted ${deleted(moves)} of ${topic.name}.`;
  },
});

export const deleteTopic = (view, topic) => confirmAction(view, {
  title: `Delete the topic ${topic.name}?`, action: "Delete topic", tone: "critical",
  body: [
    h("p", {}, `All records of its ${plural(topic.partitions, "partition")} are deleted. This cannot be undone.`),
    field("Type the topic's name to confirm", input("name", { required: true })),
  ],
  async run({ name }) {
    if (name !== topic.name) throw new Error(`The topic's name is ${topic.name}.`);
    await post(topicPath(name, "delete"), {});
    location.hash = "#/topics";
    return `Deleted the topic ${name}.`;
  },
});
