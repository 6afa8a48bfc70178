// Transactions: the timeline, the open ones, and "why is my consumer stuck?".

import { get, post, topicPath } from "./api.js";
import { badge, card, confirmAction, empty, h, heading, legend, muted, notice, svg, table } from "./dom.js";
import { clock, count, duration, plural, topicLink } from "./format.js";

const MAX_LANES = 12;
const WINDOWS = { "10 seconds": 10e3, "1 minute": 60e3, "5 minutes": 300e3, "15 minutes": 900e3 };
const CAUSES = {
  client: "The producer aborted it",
  timeout: "It timed out",
  fenced: "A new producer took over the transactional id",
  admin: "An administrator aborted it",
  multi_producer: "Its multi-producer transaction did not commit it",
  write_failed: "Some of its records could not be made durable",
  recovery: "A restart or failover interrupted it",
};

const timeout = (one, now) => (one.deadline_ms == null ? `never (${one.must_wait ? "waits for votes" : "two-phase commit"})` : `in ${duration(one.deadline_ms - now)}`);
const topicsOf = (one) => [...Map.groupBy(one.partitions, ([topic]) => topic)];

function abortButton(view, one, label) {
  const onclick = () => confirmAction(view, {
    title: `Abort the transaction of ${one.transactional_id}?`, action: "Abort transaction", tone: "critical",
    body: [
      !one.is_stuck && notice("neutral", "This transaction is younger than transaction_stuck_ms. Its producer is probably still at work."),
      h("p", {}, `Its records in ${plural(one.partitions.length, "partition")} are discarded and its producer is fenced. This cannot be undone.`),
      one.member_of && notice("warning", `This aborts all producers of batch ${one.member_of.batch} of sink ${one.member_of.sink}.`),
      notice("warning", "An application that commits later without rewriting the records, such as Flink after a checkpoint, loses them."),
    ],
    async run() {
      await post("transactions/abort", { transactional_id: one.transactional_id, sequence: one.sequence });
      return `The transaction of ${one.transactional_id} was aborted.`;
    },
  });
  if (!one.is_stuck) return h("button", { class: "link", onclick, title: "End this transaction early", "data-id": one.sequence }, "⋯");
  return h("button", { class: "danger", onclick, "data-id": one.sequence }, label);
}

function blocker(blocked, now, view) {
  const { transaction: one, producer_id: producer } = blocked[0];
  const held = blocked.reduce((sum, at) => sum + at.high_watermark - at.last_stable_offset, 0);
  const shown = blocked.slice(0, 6).map((at) => `partition ${at.partition} at offset ${count(at.last_stable_offset)}`);
  const where = `Consumers wait in ${shown.join(", ")}${blocked.length > 6 ? ` and ${blocked.length - 6} more` : ""}.`;
  if (!one) return notice("neutral", `A transaction of producer ${producer} is being decided, or you may not see it. ${where}`);
  const awaited = [...one.awaited_partitions.map(([topic, index]) => `partition ${topic}-${index}`),
    ...one.awaited_groups.map((group) => `the coordinator of group ${group}`)].join(", ");
  if (one.must_wait && awaited) {
    return notice(one.is_stuck ? "warning" : "neutral",
      `The commit of ${one.transactional_id} waits for ${awaited}. It cannot be aborted, because ${one.must_wait}. ${where}`,
      h("a", { class: "button", href: "#/" }, "Check the nodes"));
  }
  if (!one.is_stuck) {
    return notice("neutral", `${one.transactional_id} has had a transaction open for ${duration(now - one.started_ms)}, which does not count ` +
      `as stuck. It times out ${timeout(one, now)}. ${where}`);
  }
  return notice("warning", [
    h("p", {}, h("strong", {}, `${one.transactional_id} holds back ${plural(held, "record")}. `),
      `Its transaction (producer ${one.producer_id}, epoch ${one.producer_epoch}) has been open for ${duration(now - one.started_ms)} `,
      `and times out ${timeout(one, now)}.`),
    h("p", { class: "muted" }, where, awaited && ` Its commit waits for ${awaited}.`,
      one.member_of && ` It is part of batch ${one.member_of.batch} of sink ${one.member_of.sink}.`,
      blocked.some((at) => at.transactions_behind) && " More transactions are open behind it."),
  ], abortButton(view, one, "Abort transaction"));
}

/** The answer to "why is my consumer stuck?" for one topic. */
export function diagnosis(found, view) {
  const byProducer = [...Map.groupBy(found.blocked, (one) => one.producer_id).values()];
  return [
    found.unavailable.length > 0 && notice("critical",
      `No leader answers for partition ${found.unavailable.join(", ")}, so no consumer can read there.`,
      h("a", { class: "button", href: "#/" }, "Check the nodes")),
    byProducer.map((blocked) => blocker(blocked, found.now_ms, view)),
    found.blocked_count > found.blocked.length &&
      notice("neutral", `${count(found.blocked_count - found.blocked.length)} more partitions are blocked.`),
    !found.blocked_count && !found.unavailable.length && notice("good",
      [h("strong", {}, `No transaction blocks ${found.topic}. `), "If a consumer makes no progress, look at its group's members and lag."],
      h("a", { class: "button", href: "#/groups" }, "Consumer groups")),
  ];
}

function timeline({ open, finished, now_ms: now }, windowMs) {
  const bars = [
    ...open.map((one) => ({ ...one, finished_ms: now, tone: one.is_stuck ? "warning" : "second", outcome: "open" })),
    ...finished.filter((one) => one.finished_ms > now - windowMs).map((one) =>
      ({ ...one, tone: one.abort_cause ? "critical" : "good", outcome: one.abort_cause ? `aborted (${one.abort_cause})` : "committed" })),
  ];
  // The oldest open transactions get a lane first. Sorting by name then keeps the lanes from jumping.
  const all = [...Map.groupBy(bars, (one) => one.transactional_id)];
  const lanes = all.slice(0, MAX_LANES).sort(([one], [other]) => one.localeCompare(other));
  if (!lanes.length) return empty("No transactions in this period", "They appear here when a producer with a transactional.id writes.");
  const [left, right, laneHeight] = [190, 1120, 26];
  const bottom = lanes.length * laneHeight + 4;
  const x = (ms) => right - Math.min((now - ms) / windowMs, 1) * (right - left);
  return h("div", { class: "body" },
    svg("svg", { class: "chart", viewBox: `0 0 1130 ${bottom + 18}`, role: "img", "aria-label": "Timeline of transactions" },
      [0, 1, 2, 3, 4, 5].map((step) => now - (windowMs * step) / 5).map((ms, step) => [
        svg("line", { class: "grid", x1: x(ms), x2: x(ms), y1: 0, y2: bottom }),
        svg("text", { x: x(ms), y: bottom + 15, "text-anchor": step ? "middle" : "end" }, step ? clock(ms) : "now"),
      ]),
      lanes.map(([name, ofLane], lane) => svg("g", { transform: `translate(0 ${lane * laneHeight})` },
        svg("text", { class: "label", y: 18 }, name.length > 26 ? `${name.slice(0, 12)}…${name.slice(-13)}` : name, svg("title", {}, name)),
        ofLane.map((one) => svg("rect", {
          class: `bar ${one.tone}`, x: x(one.started_ms), y: 6, height: 15, rx: 2.5,
          width: Math.max(x(one.finished_ms) - x(one.started_ms) - 1, 2),
        }, svg("title", {}, `${name}: ${one.outcome}, ${duration(one.finished_ms - one.started_ms)}`)))))),
    all.length > lanes.length && h("p", { class: "muted" }, `${plural(all.length - lanes.length, "more transactional id")} not shown`));
}

const openTable = ({ open, now_ms: now }, view) =>
  table([
    ["Transactional id", (one) => h("strong", {}, one.transactional_id), "clip"],
    ["State", (one) => [badge("second", one.state), " ", one.is_stuck && badge("warning", "stuck")]],
    ["Partitions", (one) => topicsOf(one).map(([topic, all]) =>
      [h("a", { href: topicLink(topic, "why") }, topic), muted(` ${all.map(([, index]) => index).join(", ")} `)]), "fill"],
    ["Producer", (one) => [one.producer_id, muted(` epoch ${one.producer_epoch}`)]],
    ["Age", (one) => duration(now - one.started_ms), "number"],
    ["Times out", (one) => timeout(one, now), "number"],
    ["Action", (one) => abortButton(view, one, "Abort"), "number"],
  ], open, { id: (one) => `${one.producer_id}/${one.sequence}`, otherwise: empty("No open transactions") });

const abortsTable = ({ finished }) =>
  table([
    ["Transactional id", (one) => one.transactional_id, "clip"],
    ["Cause", (one) => CAUSES[one.abort_cause] ?? one.abort_cause, "fill"],
    ["Lasted", (one) => duration(one.finished_ms - one.started_ms), "number"],
    ["Time", (one) => clock(one.finished_ms), "number"],
  ], finished.filter((one) => one.abort_cause).slice(0, 10), { otherwise: empty("No aborts since the coordinator started") });

const select = (label, options, chosen, onchange) =>
  h("select", { "aria-label": label, onchange: (event) => onchange(event.target.value) },
    options.map((one) => h("option", { selected: one === chosen, "data-id": one }, one)));

export const transactionsPage = {
  title: () => "Transactions",
  async load(state) {
    const transactions = await get("transactions");
    const blockedTopics = transactions.open.flatMap((one) => one.partitions.map(([topic]) => topic));
    // Until the user chooses, the topic of the oldest open transaction is examined.
    const topic = state.chosen ?? blockedTopics[0];
    const topics = [...new Set([...blockedTopics, ...(topic ? [topic] : [])])].sort();
    const why = topic && (await get(topicPath(topic, "why")).catch((failure) => ({ failure })));
    return { transactions, topic, topics, why };
  },
  render({ transactions, topic, topics, why }, view) {
    const period = view.state.period in WINDOWS ? view.state.period : "1 minute";
    return [
      heading("Transactions", "A read_committed consumer cannot read past the first record of an open transaction."),
      card("Why is my consumer stuck?", why && h("label", {}, "Topic", select("Topic", topics, topic, (chosen) => view.set({ chosen }))),
        h("div", { class: "body stack" },
          !why ? notice("good", "No open transaction has written to a topic, so none blocks a consumer.")
            : why.failure ? notice("critical", why.failure.message) : diagnosis(why, view))),
      card("Timeline", [legend("good", "Committed"), legend("critical", "Aborted"), legend("second", "Open"), legend("warning", "Stuck"),
        select("Period", Object.keys(WINDOWS), period, (chosen) => view.set({ period: chosen }, { reload: false }))],
      timeline(transactions, WINDOWS[period])),
      card(["Open transactions ", muted(count(transactions.open_count))], null, openTable(transactions, view)),
      card("Recent aborts", null, abortsTable(transactions)),
    ];
  },
};
