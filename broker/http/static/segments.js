// The segment graph of a topic: partitions run down, generations run to the right. Below it, split, merge and seal.

import { get, post, topicPath } from "./api.js";
import { card, confirmAction, empty, h, legend, notice, svg, table } from "./dom.js";
import { bytes, count, plural, span, timestamp } from "./format.js";

const [BOX_WIDTH, COLUMN_WIDTH, ROW_HEIGHT, LABEL_WIDTH] = [156, 196, 74, 92];
const MAX_GENERATIONS = 40;

const overlap = (one, other) => one.first <= other.last && other.first <= one.last;

/** Each segment's column: one to the right of its newest parent, and of whatever else occupies its partitions. */
function generations(segments) {
  const byId = new Map(segments.map((one) => [one.id, one]));
  const columns = new Map();
  const lastColumn = [];
  function place(segment) {
    if (columns.has(segment.id)) return;
    for (const id of segment.parents) if (byId.has(id)) place(byId.get(id));
    let column = 0;
    for (let at = segment.first; at <= segment.last; at++) column = Math.max(column, (lastColumn[at] ?? -1) + 1);
    for (let at = segment.first; at <= segment.last; at++) lastColumn[at] = column;
    columns.set(segment.id, column);
  }
  segments.toSorted((one, other) => one.created_ms - other.created_ms).forEach(place);
  return columns;
}

function graph(all) {
  const columns = generations(all);
  const newest = [...columns.values()].reduce((one, other) => Math.max(one, other));
  const oldest = Math.max(0, newest - MAX_GENERATIONS + 1);
  const segments = all.filter((one) => columns.get(one.id) >= oldest || one.state === "ACTIVE");
  // Partitions that were never separated share a row.
  const cuts = [...new Set(segments.flatMap((one) => [one.first, one.last + 1]))].sort((a, b) => a - b);
  const left = (one) => LABEL_WIDTH + Math.max(columns.get(one.id) - oldest, 0) * COLUMN_WIDTH;
  const top = (partition) => cuts.indexOf(partition) * ROW_HEIGHT;
  const edges = segments.flatMap((child) =>
    segments.filter((one) => child.parents.includes(one.id) && overlap(one, child)).map((parent) => {
      const y = (top(Math.max(parent.first, child.first)) + top(Math.min(parent.last, child.last) + 1)) / 2;
      return svg("path", { class: "edge", d: `M${left(parent) + BOX_WIDTH} ${y}H${left(child) - 3}m-6 -4l6 4l-6 4` });
    }));
  const boxes = segments.map((one) => {
    const height = top(one.last + 1) - top(one.first);
    const line = (offset, kind, text) => svg("text", { class: kind, x: 12, y: height / 2 + offset }, text);
    return svg("g", { class: `segment ${one.state === "ACTIVE" ? "accent" : "neutral"}`, transform: `translate(${left(one)} ${top(one.first)})` },
      svg("title", {}, `Segment ${one.id}, created ${timestamp(one.created_ms)}, leader epoch ${one.term}`),
      svg("rect", { y: 4, width: BOX_WIDTH, height: height - 8, rx: 8 }),
      line(-11, "strong", `${one.state === "ACTIVE" ? "Active" : "Sealed"} · ${span(one.first, one.last)}`),
      line(5, null, plural(one.records, "record")),
      line(20, one.open ? "open" : null, one.open ? plural(one.open, "open transaction") : bytes(one.size_bytes)));
  });
  const labels = cuts.slice(0, -1).map((first, row) =>
    svg("text", { x: 0, y: (row + 0.5) * ROW_HEIGHT + 4 }, `partition ${span(first, cuts[row + 1] - 1)}`));
  const size = { width: LABEL_WIDTH + (newest - oldest + 1) * COLUMN_WIDTH, height: top(cuts.at(-1)) };
  return h("div", { class: "body scroll", tabindex: 0 },
    oldest > 0 && h("p", { class: "muted" }, `${plural(all.length - segments.length, "older segment")} not shown`),
    svg("svg", { ...size, role: "img", "aria-label": `Graph of ${plural(all.length, "segment")}` }, labels, edges, boxes));
}

function actions(view, [first, last], next) {
  const change = async (operation, body, done, unchanged) =>
    (await post(topicPath(view.state.topic, operation), body)).changed ? done : unchanged;
  function split() {
    const at = h("input", { type: "number", min: first + 1, max: last, value: Math.ceil((first + last) / 2), required: true });
    confirmAction(view, {
      title: `Split partitions ${span(first, last)}`, action: "Split",
      body: [h("p", {}, "The active segment is sealed and two ranges continue it, each with its own log. Clients and open transactions carry on."),
        h("label", {}, "The second range starts at partition", at)],
      run: () => change("split", { at: [at.valueAsNumber] }, "The range was split.", "A range starts there already."),
    });
  }
  const merge = () => confirmAction(view, {
    title: `Merge partitions ${span(first, next[1])}`, action: "Merge",
    body: h("p", {}, "Both active segments are sealed and one range continues them. If they are on different nodes, replicas move first."),
    run: () => change("merge", { first, last: next[1] }, "The ranges were merged.", "These are one range already."),
  });
  const seal = () => confirmAction(view, {
    title: `Seal the active segment of partitions ${span(first, last)}`, action: "Seal",
    body: h("p", {}, "The segment becomes immutable and a new one takes the writes. Open transactions carry on."),
    run: () => change("seal", { partition: first }, "The segment was sealed.", "The segment is empty, so there is nothing to seal."),
  });
  return [
    h("button", { disabled: first === last, onclick: split }, "Split"), " ",
    h("button", { disabled: !next, onclick: merge }, "Merge with next"), " ",
    h("button", { onclick: seal }, "Seal"),
  ];
}

export const segmentsTab = {
  load: ({ topic }) => get(topicPath(topic, "segments")),
  render({ content: layout }, view) {
    const ranges = layout.ranges.map((range, index) => ({
      range,
      next: layout.ranges[index + 1],
      active: layout.segments.find((one) => one.state === "ACTIVE" && one.first === range[0]),
      advice: layout.advice.find((one) => one.first <= range[0] && range[0] <= one.last),
    }));
    return [
      layout.progress.map((text) => notice("accent", text)),
      card("Segment graph", [legend("accent", "Active"), legend("neutral", "Sealed")],
        layout.segments.length ? graph(layout.segments) : empty("No segments to draw", "The controller holds no replica of this topic.")),
      card("Ranges", null, table([
        ["Partitions", (one) => h("strong", {}, span(...one.range))],
        ["Records in active segment", (one) => count(one.active?.records), "number"],
        ["Size", (one) => bytes(one.active?.size_bytes), "number"],
        ["Advice", ({ advice }) => (advice && advice.action !== "none" ? `${advice.action}: ${advice.reason}` : "–"), "fill"],
        ["Actions", (one) => actions(view, one.range, one.next), "number"],
      ], ranges, { id: (one) => span(...one.range) })),
    ];
  },
};
