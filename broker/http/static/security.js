// Users, ACLs and quotas.

import { get, post } from "./api.js";
import { actions, badge, button, card, confirmAction, empty, filterBox, h, heading, muted, table, tabs } from "./dom.js";
import { bytes, plural } from "./format.js";
import { checkbox, field, fields, input, numberOr, select } from "./forms.js";
import { tenantsTab } from "./tenants.js";

const OPERATIONS = {
  TOPIC: ["READ", "WRITE", "DESCRIBE", "CREATE", "DELETE", "ALTER", "DESCRIBE_CONFIGS", "ALTER_CONFIGS", "ALL"],
  GROUP: ["READ", "DESCRIBE", "DELETE", "DESCRIBE_CONFIGS", "ALTER_CONFIGS", "ALL"],
  TRANSACTIONAL_ID: ["WRITE", "DESCRIBE", "TWO_PHASE_COMMIT", "ALL"],
  CLUSTER: ["DESCRIBE", "CREATE", "ALTER", "DESCRIBE_CONFIGS", "ALTER_CONFIGS", "IDEMPOTENT_WRITE", "CLUSTER_ACTION", "ALL"],
};
/** By Kafka's name: [label, unit, format]. */
const LIMITS = {
  producer_byte_rate: ["Produce rate", "Bytes per second", (value) => `${bytes(value)}/s`],
  consumer_byte_rate: ["Fetch rate", "Bytes per second", (value) => `${bytes(value)}/s`],
  request_percentage: ["Request time", "Percent of a node", (value) => `${value} %`],
};
const ENTITIES = { user: "User", "client-id": "Client id" };

const words = (name) => name[0] + name.slice(1).toLowerCase().replaceAll("_", " ");
const named = (names) => names.map((one) => [one, words(one)]);

const deleteButton = (view, what, consequence, path, body) => button("Delete", () => confirmAction(view, {
  title: `Delete ${what}?`, action: "Delete", tone: "critical", body: h("p", {}, consequence),
  run: () => post(path, body).then(() => `Deleted ${what}.`),
}), "danger");

const editUser = (view, user) => confirmAction(view, {
  title: user ? `Change the password of ${user.name}` : "Create a user", action: user ? "Save" : "Create user",
  body: [
    !user && field("Name", input("name", { required: true })),
    field("Password", input("password", { type: "password", autocomplete: "new-password", required: true })),
    field("Repeat it", input("repeated", { type: "password", autocomplete: "new-password", required: true })),
  ],
  async run({ name = user.name, password, repeated }) {
    if (password !== repeated) throw new Error("The passwords differ.");
    if (!user && (await get("users")).some((one) => one.name === name)) throw new Error(`The user ${name} exists already.`);
    await post("users", { name, password });
    return user ? `Changed the password of ${name}.` : `Created ${name}. Grant it permissions under ACLs.`;
  },
});

function addAcls(view) {
  const resourceFields = (resource) => h("div", { class: "stack" },
    resource !== "CLUSTER" && fields(
      field("Name", input("name", { required: true }), "The exact name * stands for all."),
      field("Match", select("pattern", [["LITERAL", "Exact name"], ["PREFIXED", "Prefix"]]))),
    h("fieldset", {}, h("legend", {}, "Operations"), OPERATIONS[resource].map((one) => checkbox(one, words(one)))));
  const slot = h("div", {}, resourceFields("TOPIC"));
  const onchange = (event) => slot.replaceChildren(resourceFields(event.target.value));
  confirmAction(view, {
    title: "Add ACLs", action: "Add ACLs",
    body: [
      fields(
        field("Principal", input("principal", { required: true, placeholder: "User:alice" })),
        field("Host", input("host", { required: true, value: "*" }))),
      fields(
        field("Permission", select("permission", named(["ALLOW", "DENY"]))),
        field("Resource", select("resource", named(Object.keys(OPERATIONS)), { onchange }))),
      slot,
      muted("A producer needs Write on its topics. A consumer needs Read on its topics and on its group."),
    ],
    async run({ principal, host, permission, resource, name = "kafka-cluster", pattern = "LITERAL", ...checked }) {
      const acls = Object.keys(checked).map((operation) => ({ principal, host, permission, operation, resource, name, pattern }));
      if (!acls.length) throw new Error("Choose at least one operation.");
      await post("acls", acls);
      return `Added ${plural(acls.length, "ACL")}.`;
    },
  });
}

const describeAcl = (one) => `${words(one.permission)} ${one.principal} to ${words(one.operation)} the ${words(one.resource).toLowerCase()} ` +
  `${one.pattern === "PREFIXED" ? "prefix " : ""}${one.name}.`;
const describeEntity = (entity) => Object.entries(entity).map(([kind, name]) => (name === null ? `the default ${kind}` : `${kind} ${name}`)).join(" and ");

const editQuota = (view, quota) => confirmAction(view, {
  title: quota ? `Edit the quota of ${describeEntity(quota.entity)}` : "Add a quota", action: "Save",
  body: [
    !quota && fields(Object.entries(ENTITIES).map(([kind, label]) => field(label, input(kind), "A name, * for the default, or empty."))),
    fields(Object.entries(LIMITS).map(([key, [label, unit]]) =>
      field(label, input(key, { type: "number", min: 0, step: "any", placeholder: "Not set", value: quota?.limits[key] }), unit))),
    muted("Each node applies these limits separately."),
  ],
  async run(values) {
    const given = Object.keys(ENTITIES).filter((kind) => values[kind]).map((kind) => [kind, values[kind] === "*" ? null : values[kind]]);
    const limits = Object.keys(LIMITS).filter((key) => quota || values[key]).map((key) => [key, numberOr(values[key], null)]);
    if (!quota && !(given.length && limits.length)) throw new Error("Give a user or a client id, and at least one limit.");
    await post("quotas", { entity: quota?.entity ?? Object.fromEntries(given), limits: Object.fromEntries(limits) });
    return "Saved the quota.";
  },
});

/** By their path in the admin API. `text` is what the filter searches. */
const TABS = {
  users: {
    label: "Users", noun: "user", add: ["Create user", editUser], text: (one) => one.name,
    hint: "These are the users of SCRAM and PLAIN. Certificates and tokens need no entry here.",
    columns: (view) => [
      ["Name", (one) => h("strong", {}, one.name), "clip"],
      ["Mechanisms", (one) => Object.keys(one.iterations).map((name) => [badge("neutral", name), " "]), "fill"],
      ["", (one) => actions(
        h("a", { href: `#/security/acls?filter=${encodeURIComponent(`user:${one.name.toLowerCase()}`)}` }, "Permissions"),
        button("Change password", () => editUser(view, one)),
        deleteButton(view, `the user ${one.name}`, "It is disconnected and can no longer log in. Its ACLs and quotas stay.", "users/delete", { name: one.name }))],
    ],
  },
  acls: {
    label: "ACLs", noun: "ACL", add: ["Add ACLs", addAcls], text: describeAcl,
    hint: "An ACL allows or denies one operation. Super users need none.",
    columns: (view) => [
      ["Principal", (one) => h("strong", {}, one.principal), "clip"],
      ["Permission", (one) => badge(one.permission === "ALLOW" ? "good" : "critical", words(one.permission))],
      ["Operation", (one) => words(one.operation)],
      ["Resource", (one) => words(one.resource)],
      ["Name", (one) => [h("code", {}, one.name), " ", one.pattern === "PREFIXED" && badge("neutral", "prefix")], "fill"],
      ["Host", (one) => (one.host === "*" ? muted("any") : h("code", {}, one.host))],
      ["", (one) => deleteButton(view, "the ACL", describeAcl(one), "acls/delete", [one])],
    ],
  },
  quotas: {
    label: "Quotas", noun: "quota", add: ["Add quota", editQuota], text: (one) => describeEntity(one.entity),
    // An entry that has only shares belongs under Tenants.
    rowsOf: (all) => all.filter(({ limits }) => Object.keys(LIMITS).some((key) => key in limits)),
    hint: "A quota limits what a user or a client id may use of each node.",
    columns: (view) => [
      ...Object.entries(ENTITIES).map(([kind, label]) =>
        [label, ({ entity }) => (kind in entity ? entity[kind] ?? badge("neutral", "default") : muted("any")), "clip"]),
      ...Object.entries(LIMITS).map(([key, [label, , format]]) => [label, ({ limits }) => (key in limits ? format(limits[key]) : "–"), "number"]),
      ["", (one) => actions(
        button("Edit", () => editQuota(view, one)),
        deleteButton(view, `the quota of ${describeEntity(one.entity)}`, "A less specific quota applies instead, if there is one.", "quotas",
          { entity: one.entity, limits: Object.fromEntries(Object.keys(LIMITS).map((key) => [key, null])) }))],
    ],
  },
  tenants: tenantsTab,
};

function listing({ noun, add: [action, open] = [], text, hint, columns, rowsOf = (all) => all, id = (one) => JSON.stringify(one) }, loaded, view) {
  const rows = rowsOf(loaded);
  return card(plural(rows.length, noun), [filterBox(view, `Filter ${noun}s`), action && button(action, () => open(view), "primary")],
    table(columns(view), rows.filter((one) => text(one).toLowerCase().includes(view.state.filter ?? "")), {
      id,
      otherwise: rows.length ? empty(`No ${noun} matches the filter`) : empty(`No ${noun}s yet`, hint),
    }));
}

export const securityPage = {
  title: () => "Security",
  // A tab that the caller may not see must not hide the others.
  load: ({ tab = "users" }) => get(tab).then((rows) => ({ tab, rows }), (failure) => ({ tab, failure })),
  render: ({ tab, rows, failure }, view) => [
    heading("Security", "Who may log in, what they may do, and how much they may use."),
    tabs(Object.entries(TABS).map(([name, { label }]) => [label, `#/security/${name}`, name === tab])),
    h("div", { "data-id": tab },
      rows && TABS[tab].notices?.(rows),
      failure ? h("div", { class: "card" }, empty(`${TABS[tab].label} are not available`, failure.message)) : listing(TABS[tab], rows, view)),
  ],
};
