// The tab of the security page that shows what each principal holds.

import { post } from "./api.js";
import { actions, badge, button, confirmAction, h, meter, muted, notice } from "./dom.js";
import { bytes, count, plural } from "./format.js";
import { checkbox, field, input, numberOr } from "./forms.js";

const amount = (one, value) => (one.resource.endsWith("_bytes") ? bytes(value) : count(value));
const isEvicted = (one) => one.resource === "connections" && one.share === 0;
const isTenant = (one) => one.share !== null && one.principal.startsWith("User:");

const evict = (view, name) => confirmAction(view, {
  title: `Evict ${name}?`, action: "Evict", tone: "critical",
  body: [
    h("p", {}, "This closes its connections, removes its group members and aborts its open transactions. Its topics and committed offsets stay."),
    checkbox("reconnect", "Let its clients connect again at once"),
  ],
  async run({ reconnect }) {
    const ended = Object.entries(await post("tenants/evict", { name, block: !reconnect })).filter(([, number]) => number);
    return `Evicted ${name}, which held ${ended.map(([noun, number]) => plural(number, noun)).join(", ") || "nothing"}.`;
  },
});

const readmit = (view, name) => confirmAction(view, {
  title: `Readmit ${name}?`, action: "Readmit", body: h("p", {}, "It gets the default share of connections."),
  run: () => post("tenants/readmit", { name }).then(() => `${name} may connect again.`),
});

const editShare = (view, { principal, resource, share }) => confirmAction(view, {
  title: `Change the share of ${principal}`, action: "Save",
  body: field(resource, input("share", { type: "number", min: 0, value: share }), "Leave it empty for the default."),
  run: (values) => post("quotas", { entity: { user: principal.slice("User:".length) }, limits: { [resource]: numberOr(values.share, null) } })
    .then(() => "Saved the share."),
});

function used(one) {
  if (one.share === null) return muted("no share applies");
  if (one.share === 0) return badge("critical", isEvicted(one) ? "Evicted" : "Blocked");
  return meter(one.held < 0.9 * one.share ? "good" : "critical", Math.min(1, one.held / one.share));
}

export const tenantsTab = {
  label: "Tenants", noun: "share", text: (one) => `${one.principal} ${one.resource}`,
  hint: "This lists what each principal holds of the shared limits.",
  rowsOf: (report) => report.usage,
  id: (one) => `${one.principal} ${one.resource} ${one.node}`,
  notices: (report) => report.silent_nodes.map((node) => notice("warning", `Node ${node} did not answer, so what is held there is missing.`)),
  columns: (view) => [
    ["Principal", (one) => h("strong", {}, one.principal), "clip"],
    ["Resource", (one) => h("code", {}, one.resource)],
    ["Node", (one) => one.node, "number"],
    ["Held", (one) => amount(one, one.held), "number"],
    ["Share", (one) => amount(one, one.share), "number"],
    ["Used", used, "fill"],
    ["Refusals", (one) => count(one.refusals), "number"],
    ["", (one) => isTenant(one) && actions(
      button("Change share", () => editShare(view, one)),
      isEvicted(one) ? button("Readmit", () => readmit(view, one.principal)) : button("Evict", () => evict(view, one.principal), "danger"))],
  ],
};
