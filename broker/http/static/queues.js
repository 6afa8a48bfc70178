// Queues, which are share groups.

import { get, post } from "./api.js";
import { actions, badge, breadcrumb, button, card, confirmAction, empty, filterBox, h, heading, notice, table, tiles } from "./dom.js";
import { count, duration, plural, topicLink } from "./format.js";
import { field, fields, input, previewAction, select, targetFields, targetOf } from "./forms.js";
import { TARGETS, membersNotice, movesTable } from "./group-actions.js";

const COUNTS = [
  ["Backlog", "backlog"], ["In flight", "in_flight"], ["Redeliveries", "redeliveries"], ["Dead letters", "dead_letters"], ["Discarded", "discarded"],
];

/** NaN if a part is unknown, because the rest would look like progress. */
const total = (partitions, name) => partitions.reduce((sum, one) => sum + (one[name] ?? NaN), 0);
const shown = (value) => (Number.isNaN(value) ? badge("warning", "unknown") : count(value));
const topicsOf = (queue) => [...new Set(queue.partitions.map((one) => one.topic))];
const guarantee = (queue) => (queue.exactly_once ? badge("good", "Exactly once") : badge("neutral", "At least once"));

const resetStart = (view, queue) => previewAction(view, {
  title: `Reset the start of ${queue.name}`, action: "Reset start",
  body: [
    membersNotice(queue),
    h("p", {}, "Every record from the new start on is delivered, even if it was acknowledged."),
    fields(
      field("Topic", queue.partitions.length
        ? select("topic", [["", "All of the queue's topics"], ...topicsOf(queue).map((one) => [one, one])]) : input("topic", { required: true })),
      field("Partition", input("partition", { type: "number", min: 0, placeholder: "All partitions" }))),
    targetFields("Move to", TARGETS.filter(([kind]) => kind !== "shift")),
  ],
  plan: (values) => get("queue/reset", { name: queue.name, to: targetOf(values), topic: values.topic || null, partition: values.partition || null }),
  show: (moves) => movesTable(moves, "Start"),
  async run(moves) {
    await post("queue/reset", { name: queue.name, moves });
    return `Reset ${plural(moves.length, "partition")} of ${queue.name}.`;
  },
});

const deleteQueue = (view, queue) => confirmAction(view, {
  title: `Delete the queue ${queue.name}?`, action: "Delete queue", tone: "critical",
  body: [membersNotice(queue), h("p", {}, "Its acknowledgements are deleted. Its topics and its settings stay.")],
  async run() {
    await post("group/delete", { name: queue.name });
    location.hash = "#/queues";
    return `Deleted the queue ${queue.name}.`;
  },
});

export const queuesPage = {
  title: () => "Queues",
  load: () => get("queues"),
  render: (queues, view) => [
    heading("Queues", "A queue is a share group. Its backlog is the offsets that are neither acknowledged nor archived."),
    card(`${count(queues.length)} in total`, filterBox(view, "Filter queues"), table([
      ["Name", (one) => h("a", { href: `#/queues/${encodeURIComponent(one.name)}` }, one.name), "clip", (one) => one.name],
      ["Guarantee", guarantee],
      ["Members", (one) => count(one.members), "number", (one) => one.members],
      ["Topics", (one) => topicsOf(one).join(", "), "fill"],
      ...COUNTS.map(([title, name]) => [title, (one) => shown(total(one.partitions, name)), "number", (one) => total(one.partitions, name) || 0]),
    ], queues.filter((one) => one.name.toLowerCase().includes(view.state.filter ?? "")), {
      id: (one) => one.name, view,
      otherwise: queues.length ? empty("No queue matches the filter") : empty("No queues yet", h("code", {}, "sealog queue create NAME --topic TOPIC")),
    })),
  ],
};

export const queuePage = {
  title: ({ group }) => group,
  load: ({ group }) => get("queue", { name: group }),
  render: (queue, view) => [
    breadcrumb("#/queues", "All queues"),
    heading(queue.name, [
      `A record is locked for ${duration(queue.lock_duration_ms)}. After ${queue.delivery_count_limit} deliveries it `,
      queue.dead_letter_topic ? ["goes to ", h("a", { href: topicLink(queue.dead_letter_topic) }, queue.dead_letter_topic), "."] : "is discarded.",
    ], guarantee(queue), actions(
      button("Delete queue", () => deleteQueue(view, queue), "danger"),
      button("Reset start", () => resetStart(view, queue), "primary"))),
    queue.dead_letter_error !== "" && notice("warning",
      `${plural(total(queue.partitions, "archiving"), "dead letter")} cannot be written: ${queue.dead_letter_error}.`),
    queue.conflicts > 0 && notice("neutral",
      `Transactions had to abort after ${plural(queue.conflicts, "conflict")}. The last one: ${queue.last_conflict}.`),
    tiles(...COUNTS.map(([title, name]) => [title, shown(total(queue.partitions, name))]), ["Members", count(queue.members)]),
    card("Partitions", null, table([
      ["Topic", (one) => h("a", { href: `${topicLink(one.topic)}?partition=${one.partition}&offset=${one.start_offset}` }, one.topic), "fill"],
      ["Partition", (one) => one.partition, "number"],
      ["Start offset", (one) => count(one.start_offset), "number"],
      ...COUNTS.map(([title, name]) => [title, (one) => shown(total([one], name)), "number"]),
    ], queue.partitions, { id: (one) => `${one.topic}/${one.partition}`, otherwise: empty("It has read nothing yet") })),
  ],
};
