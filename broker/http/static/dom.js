// DOM construction and the shared components. Strings always become text nodes, never markup, so names and record
// contents need no escaping. The Content-Security-Policy forbids innerHTML altogether.

function fill(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) {
    if (value === false || value == null) continue;
    if (name.startsWith("on")) element[name] = value;
    else if (name === "style") Object.assign(element.style, value);
    else element.setAttribute(name, value === true ? "" : value);
  }
  element.append(...present(children));
  return element;
}

const present = (children) => children.flat(Infinity).filter((child) => child != null && child !== false);

export const h = (tag, attributes = {}, ...children) => fill(document.createElement(tag), attributes, children);
export const svg = (tag, attributes = {}, ...children) =>
  fill(document.createElementNS("http://www.w3.org/2000/svg", tag), attributes, children);

/** Make `parent`'s children look like `children`, keeping the nodes that did not change and with them focus, text
 *  selection and scroll positions. */
export function update(parent, ...children) {
  const wanted = present(children).map((child) => (child instanceof Node ? child : document.createTextNode(child)));
  wanted.forEach((next, index) => {
    const current = parent.childNodes[index];
    if (!current) parent.append(next);
    else if (current.nodeName !== next.nodeName || current.dataset?.id !== next.dataset?.id) current.replaceWith(next);
    else if (current.nodeType !== Node.TEXT_NODE) updateElement(current, next);
    else if (current.data !== next.data) current.data = next.data;
  });
  while (parent.childNodes.length > wanted.length) parent.lastChild.remove();
}

function updateElement(current, next) {
  for (const name of current.getAttributeNames()) if (!next.hasAttribute(name)) current.removeAttribute(name);
  for (const { name, value } of next.attributes) {
    if (name === "style") current.style.cssText = next.style.cssText;
    else if (current.getAttribute(name) !== value) current.setAttribute(name, value);
  }
  for (const handler of ["onclick", "oninput", "onchange", "onsubmit"]) current[handler] = next[handler];
  update(current, ...next.childNodes);
}

export const muted = (...text) => h("span", { class: "muted" }, text);
export const badge = (tone, text) => h("span", { class: `badge ${tone}` }, text);
export const legend = (tone, text) => h("span", { class: `legend ${tone}` }, h("span", { class: "dot" }), text);
/** Text in which `backticks` mark code. */
export const prose = (text) => (text ?? "").split("`").map((part, index) => (index % 2 ? h("code", {}, part) : part));

export const notice = (tone, text, action) => h("div", { class: `notice ${tone}` }, h("div", {}, text), action);
export const empty = (title, ...hint) => h("div", { class: "empty" }, h("strong", {}, title), hint);
export const spacer = () => h("span", { class: "spacer" });
export const button = (label, onclick, kind) => h("button", { type: "button", class: kind, onclick }, label);
export const actions = (...buttons) => h("div", { class: "actions" }, buttons);
export const breadcrumb = (href, label) => h("a", { class: "breadcrumb", href }, `‹ ${label}`);
/** `entries` are [label, href, isCurrent]. */
export const tabs = (entries) =>
  h("div", { class: "tabs" }, entries.map(([label, href, isCurrent]) => h("a", { href, "aria-current": isCurrent && "page" }, label)));
export const meter = (tone, fraction) =>
  h("span", { class: `meter ${tone}` }, h("i", { style: { width: `${Math.min(fraction, 1) * 100}%` } }));

export const heading = (title, subtitle, ...extras) =>
  h("div", { class: "heading" }, h("h1", {}, title), extras, subtitle && h("p", {}, subtitle));

export const card = (title, extras, ...content) =>
  h("section", { class: "card" }, h("header", {}, h("h2", {}, title), spacer(), extras), content);

export const tiles = (...entries) =>
  h("div", { class: "card tiles" }, entries.map(([label, value, tone]) =>
    h("div", { class: `tile ${tone || ""}` }, h("span", {}, label), h("strong", {}, value))));

const MAX_ROWS = 500;

function columnHeader([title, , kind, key], view) {
  const descending = view?.state.sort === title ? view.state.descending : null;
  const sort = () => view.set({ sort: title, descending: !descending }, { reload: false });
  return h("th", { class: kind, scope: "col", "aria-sort": descending != null && (descending ? "descending" : "ascending") },
    key ? button(title, sort, "link") : title);
}

function sorted(rows, columns, view) {
  const key = columns.find(([title]) => title === view?.state.sort)?.[3];
  if (!key) return rows;
  const direction = view.state.descending ? -1 : 1;
  return rows.toSorted((one, other) => direction * ((key(one) > key(other)) - (key(one) < key(other))));
}

/** `columns` are [title, cell(row), CSS class, sortKey(row)]; sorting needs `view`. `id(row)` keeps a focused button
 *  from moving to another row's data. */
export function table(columns, rows, { otherwise, id, rowClass, onclick, view } = {}) {
  if (!rows.length) return otherwise;
  return h("div", { class: "scroll" },
    h("table", {},
      h("thead", {}, h("tr", {}, columns.map((column) => columnHeader(column, view)))),
      h("tbody", {}, sorted(rows, columns, view).slice(0, MAX_ROWS).map((row) =>
        h("tr", { "data-id": id?.(row), class: rowClass?.(row), onclick: onclick && (() => onclick(row)) },
          columns.map(([, cell, kind]) => h("td", { class: kind }, cell(row))))))),
    rows.length > MAX_ROWS && empty(`Showing the first ${MAX_ROWS} of ${rows.length.toLocaleString("en")}`));
}

export const filterBox = (view, label) =>
  h("input", {
    type: "search", placeholder: `${label}  ( / )`, "aria-label": label, value: view.state.filter,
    oninput: (event) => view.set({ filter: event.target.value.toLowerCase() }, { reload: false }),
  });

export function toast(text) {
  const element = document.getElementById("toast");
  element.textContent = text;
  setTimeout(() => element.textContent === text && element.replaceChildren(), 5000);
}

export function openDialog(className, ...content) {
  const dialog = h("dialog", { class: className, onclose: () => dialog.remove() }, h("div", { class: "stack" }, content));
  document.body.append(dialog);
  dialog.showModal();
  return dialog;
}

/** Ask before a change. `run` gets the form's values and returns the text of the confirmation. If it fails, the dialog
 *  stays and shows why. Returns the form. */
export function confirmAction(view, { title, body, action, tone = "accent", wide, run, onfailure }) {
  const failure = h("div", { class: "notice critical", role: "alert", hidden: true });
  const submit = h("button", { name: "confirm", class: `primary ${tone}` }, action);
  async function onsubmit(event) {
    event.preventDefault();
    submit.disabled = true;
    try {
      toast(await run(Object.fromEntries(new FormData(form))));
      dialog.close();
    } catch (error) {
      Object.assign(failure, { hidden: false, textContent: error.message });
      submit.disabled = false;
      onfailure?.();
      failure.scrollIntoView({ block: "center" });
    }
    view.set({});
  }
  const cancel = h("button", { type: "button", onclick: () => dialog.close() }, "Cancel");
  const form = h("form", { class: "stack", onsubmit }, body, failure, h("footer", { class: "row" }, spacer(), cancel, submit));
  const dialog = openDialog(wide && "wide", h("h2", {}, title), form);
  return form;
}
