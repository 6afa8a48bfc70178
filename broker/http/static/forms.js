// Form fields, and dialogs that preview a change before they make it.

import { confirmAction, h, muted, notice, update } from "./dom.js";

const PREVIEW_DELAY_MS = 250;

export const field = (label, control, hint) =>
  h("div", { class: "field" }, h("label", {}, h("span", {}, label), control), hint && h("small", {}, hint));
export const fields = (...all) => h("div", { class: "fields" }, all);
export const input = (name, attributes) => h("input", { name, autocomplete: "off", spellcheck: "false", ...attributes });
export const textarea = (name, attributes) => h("textarea", { name, rows: 3, spellcheck: "false", ...attributes });
export const checkbox = (name, label) => h("label", { class: "check" }, h("input", { type: "checkbox", name }), label);

/** `options` are [value, label]. */
export const select = (name, options, attributes = {}, chosen = null) =>
  h("select", { name, ...attributes }, options.map(([value, label]) =>
    h("option", { value, selected: chosen != null && String(value) === String(chosen) }, label)));

export const partitionOptions = (total, any = "All partitions") =>
  [["", any], ...Array.from({ length: total }, (_, index) => [index, index])];

export const valuesOf = (form) => Object.fromEntries(new FormData(form));
export const numberOr = (text, otherwise) => (text === "" ? otherwise : Number(text));

/** Lines of NAME=VALUE as [name, value]. */
export const pairs = (text) => text.split("\n").filter((line) => line.trim()).map((line) => {
  const at = line.indexOf("=");
  if (at < 1) throw new Error(`"${line}" is not NAME=VALUE.`);
  return [line.slice(0, at).trim(), line.slice(at + 1).trim()];
});

/** A choice among `kinds`, which are [kind, label], with the input that the chosen one needs. `targetOf` reads it. */
export function targetFields(label, kinds) {
  const inputs = {
    offset: () => field("Offset", input("target", { type: "number", min: 0, required: true })),
    shift: () => field("Shift", input("target", { type: "number", required: true, placeholder: "-100" })),
    time: () => field("Local time", input("target", { type: "datetime-local", step: 1, required: true })),
  };
  const slot = h("div", {}, inputs[kinds[0][0]]?.());
  const oninput = (event) => slot.replaceChildren(inputs[event.target.value]?.() ?? "");
  return fields(field(label, select("kind", kinds, { oninput })), slot);
}

export function targetOf({ kind, target }) {
  if (kind === "time") return new Date(target).toISOString();
  if (kind === "shift") return Number(target) < 0 ? target : `+${Number(target)}`;
  return target ?? kind;
}

/** Like `confirmAction`, but `plan(values)` follows each edit, and `run` gets the plan that `show` has displayed. */
export function previewAction(view, { body, plan, show, run, ...options }) {
  const preview = h("div", { class: "stack preview", "aria-live": "polite" });
  let planned, timer;
  let latest = 0;
  const form = confirmAction(view, {
    ...options, wide: true, body: [body, preview], run: () => run(planned), onfailure: refresh,
  });
  function refresh() {
    const edit = ++latest;
    clearTimeout(timer);
    form.elements.confirm.disabled = true;
    preview.ariaBusy = true;
    if (!form.checkValidity()) return update(preview, muted("Complete the form to see a preview."));
    timer = setTimeout(async () => {
      const [result] = await Promise.allSettled([plan(valuesOf(form))]);
      if (edit !== latest) return;
      planned = result.value;
      update(preview, planned ? show(planned) : notice("critical", result.reason.message));
      preview.ariaBusy = false;
      form.elements.confirm.disabled = !planned;
    }, PREVIEW_DELAY_MS);
  }
  form.oninput = refresh;
  refresh();
}
