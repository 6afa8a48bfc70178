// The overview: health, problems, throughput and nodes.

import { get } from "./api.js";
import { badge, card, empty, h, heading, legend, meter, muted, notice, prose, svg, table, tiles } from "./dom.js";
import { bytes, clock, compact, count, duration } from "./format.js";

const HEALTH_TONES = { healthy: "good", degraded: "warning", critical: "critical" };
const STATUS_TONES = { ready: "good", starting: "warning", stopping: "warning" };
const SHOWN_PER_KIND = 3;

// The first step for each kind of problem. docs/operations/runbook.md has the rest.
const ADVICE = {
  no_controller: "Start the nodes that are down, or repair the network between them.",
  replica_failed: "Check the node's disk and log, then restart the node.",
  replica_damaged: "The node rebuilds the replica from its peers. Check the node's disk.",
  replica_rebuilding: "This ends by itself. All other nodes that hold these replicas must be up.",
  replica_lost: "Restore the node's original data directory, or rebuild the range: `sealog restore --lost-ranges TOPIC`.",
  data_repaired: "Nothing was lost. Check the node's disk: damage that recurs means failing hardware.",
  disk_full: "Grow the volume, delete a topic, or lower its retention: `sealog topic alter TOPIC --set retention.ms=N`.",
  disk_low: "Lower the retention of the largest topics, or grow the volume.",
  remote_write_failed: "Nothing is lost, but local disks fill up until the object store works again.",
  remote_read_failed: "Consumers of old offsets wait until the object store works again.",
  backup_failed: "Earlier backups are still valid. `sealog backup create` tries again and shows each step.",
  cleanup_failed: "The partition keeps growing until this is fixed. The node's log has the details.",
  disk_stalled: "Check the node's device and its kernel log. The node takes part again as soon as its disk responds.",
  peer_link_degraded: "Open the peer port between these nodes for both TCP and UDP, in both directions.",
  node_unreachable: "Start the node again. If its disk is lost, start it with the same id and an empty data directory.",
  range_leaderless: "Start the nodes that hold its replicas. A majority of them must be up.",
  range_under_replicated: "The replica catches up by itself once its node is reachable.",
  transaction_stuck: "Let its producer finish, or abort it.",
};

const LINKS = {
  transaction_stuck: ["#/transactions", "Show transactions"],
  disk_full: ["#/topics", "Show topic sizes"],
  disk_low: ["#/topics", "Show topic sizes"],
};

function problems(cluster) {
  return [...Map.groupBy(cluster.problems, (one) => one.kind)].map(([kind, all]) =>
    notice(all[0].severity, [
      all.slice(0, SHOWN_PER_KIND).map((one) =>
        h("p", {}, h("strong", {}, one.message[0].toUpperCase() + one.message.slice(1)),
          muted(` · seen for ${duration(cluster.now_ms - one.since_ms)}`))),
      all.length > SHOWN_PER_KIND && h("p", {}, `and ${count(all.length - SHOWN_PER_KIND)} more`),
      h("p", { class: "muted" }, prose(ADVICE[kind]), " See ", h("code", {}, kind), " in the runbook."),
    ], kind in LINKS && h("a", { class: "button", href: LINKS[kind][0] }, LINKS[kind][1])));
}

/** `series` are [field, label, tone]. */
function chart(title, samples, series, format) {
  const key = series.map(([field, label, tone]) => legend(tone, `${label} ${format(samples.at(-1)?.[field])}/s`));
  if (samples.length < 2) return card(title, null, empty("Collecting samples", "The chart appears in a few seconds."));
  const [left, right, top, bottom] = [62, 552, 8, 150];
  const [start, end] = [samples[0].time_ms, samples.at(-1).time_ms];
  const peak = 2 ** Math.ceil(Math.log2(Math.max(2, ...samples.flatMap((one) => series.map(([field]) => one[field])))));
  const x = (ms) => left + ((ms - start) / (end - start)) * (right - left);
  const y = (value) => bottom - (value / peak) * (bottom - top);
  return card(title, key, h("div", { class: "body" },
    svg("svg", { class: "chart", viewBox: "0 0 560 172", role: "img", "aria-label": `${title} over time` },
      [0, peak / 2, peak].map((value) => [
        svg("line", { class: "grid", x1: left, x2: right, y1: y(value), y2: y(value) }),
        svg("text", { x: left - 8, y: y(value) + 4, "text-anchor": "end" }, format(value)),
      ]),
      svg("text", { x: left, y: 168 }, clock(start)),
      svg("text", { x: right, y: 168, "text-anchor": "end" }, clock(end)),
      series.map(([field, , tone]) => {
        const points = samples.map((one) => `${x(one.time_ms).toFixed(1)},${y(one[field]).toFixed(1)}`).join(" ");
        return [
          svg("polygon", { class: `area ${tone}`, points: `${left},${bottom} ${points} ${right},${bottom}` }),
          svg("polyline", { class: `line ${tone}`, points }),
        ];
      }))));
}

function disk(node, cluster) {
  if (node.disk_total_bytes == null) return "–";
  const used = 1 - node.disk_free_bytes / node.disk_total_bytes;
  const problem = cluster.problems.find((one) => one.kind.startsWith("disk_") && one.node === node.id);
  return [meter(problem?.severity ?? "accent", used), `${bytes(node.disk_free_bytes)} free`];
}

const nodes = (cluster) =>
  table([
    ["Node", (node) => [h("strong", {}, node.id), " ", node.id === cluster.controller && badge("accent", "controller")]],
    ["Status", (node) => [
      badge(STATUS_TONES[node.status] ?? "critical", node.status), " ", node.state !== "up" && badge("neutral", node.state),
    ]],
    ["Address", (node) => [h("code", {}, node.address || "–"), node.rack && muted(` ${node.rack}`)]],
    ["Leads", (node) => count(node.leads), "number"],
    ["Replicas", (node) => count(node.replicas), "number"],
    ["Connections", (node) => count(node.connections), "number"],
    ["Disk", (node) => disk(node, cluster)],
    ["Uptime", (node) => duration(node.started_ms && cluster.now_ms - node.started_ms), "number"],
  ], cluster.nodes);

const changes = (cluster) =>
  table([
    ["Range or node", (one) => h("strong", {}, one.subject)],
    ["Goal", (one) => one.goal],
    ["Status", (one) => one.status],
  ], cluster.changes);

export const overviewPage = {
  title: () => "Overview",
  load: () => get("cluster"),
  render(cluster) {
    const ready = cluster.nodes.filter((node) => node.status === "ready").length;
    return [
      heading("Overview", `Cluster ${cluster.cluster_id || "not formed yet"}`,
        badge(HEALTH_TONES[cluster.health], cluster.health)),
      problems(cluster),
      tiles(
        ["Nodes ready", `${ready} of ${cluster.nodes.length}`, ready < cluster.nodes.length && "warning"],
        ["Topics", count(cluster.topics)],
        ["Partitions", count(cluster.partitions)],
        ["Records in per second", compact(cluster.throughput.at(-1)?.records_in)],
        ["Open transactions", count(cluster.open_transactions)],
        ["Last backup", cluster.last_backup_ms ? `${duration(cluster.now_ms - cluster.last_backup_ms)} ago` : "None",
          cluster.problems.some((one) => one.kind === "backup_failed") && "warning"],
      ),
      // The nodes come first when one of them needs attention.
      ready < cluster.nodes.length && card("Nodes", null, nodes(cluster)),
      h("div", { class: "columns" },
        chart("Throughput", cluster.throughput, [["bytes_in", "In", "accent"], ["bytes_out", "Out", "second"]], bytes),
        chart("Transactions", cluster.throughput, [["commits", "Commits", "good"], ["aborts", "Aborts", "critical"]], compact)),
      ready === cluster.nodes.length && card("Nodes", null, nodes(cluster)),
      cluster.changes.length > 0 && card("Unfinished changes", null, changes(cluster)),
    ];
  },
};
