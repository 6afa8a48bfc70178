// Routing, polling and keyboard shortcuts.
//
// A page is { title, load(state, view), render(data, view) }. `load` is called every two seconds. `view.state` holds
// what the user has chosen on the page, starting with the route's parameters, and `view.set` changes it.
// `view.signal` is aborted when the user leaves.

import { empty, h, update } from "./dom.js";
import { groupPage, groupsPage } from "./groups.js";
import { overviewPage } from "./overview.js";
import { queuePage, queuesPage } from "./queues.js";
import { securityPage } from "./security.js";
import { topicPage, topicsPage } from "./topics.js";
import { transactionsPage } from "./transactions.js";

const REFRESH_MS = 2000;
const ROUTES = [
  [/^\/?$/, overviewPage],
  [/^\/topics$/, topicsPage],
  [/^\/topics\/(?<topic>[^/]+)(\/(?<tab>messages|partitions|consumers|segments|why|settings))?$/, topicPage],
  [/^\/groups$/, groupsPage],
  [/^\/groups\/(?<group>[^/]+)$/, groupPage],
  [/^\/queues$/, queuesPage],
  [/^\/queues\/(?<group>[^/]+)$/, queuePage],
  [/^\/transactions$/, transactionsPage],
  [/^\/security(\/(?<tab>users|acls|quotas|tenants))?$/, securityPage],
];
const notFoundPage = {
  title: () => "Not found",
  load: async () => ({}),
  render: () => empty("This page does not exist", h("a", { href: "#/" }, "Go to the overview")),
};

const main = document.querySelector("main");
const errorBox = document.getElementById("error");
const pauseButton = document.getElementById("pause");
let paused = false;
let latestLoad = 0;
let timer, page, view, data, visit;

async function refresh() {
  clearTimeout(timer);
  const thisLoad = ++latestLoad;
  const started = performance.now();
  const [result] = await Promise.allSettled([page.load(view.state, view)]);
  if (thisLoad !== latestLoad) return;
  errorBox.hidden = result.status === "fulfilled";
  if (errorBox.hidden) {
    data = result.value;
    update(main, page.render(data, view));
  } else {
    errorBox.textContent = result.reason.message + (data ? " (The data below is out of date.)" : "");
    if (!data) update(main, empty("This page could not be loaded", "The console keeps trying."));
  }
  // A slow cluster is asked less often.
  timer = setTimeout(poll, Math.max(REFRESH_MS, 4 * Math.min(performance.now() - started, 2500)));
}

function poll() {
  if (paused || document.hidden) timer = setTimeout(poll, REFRESH_MS);
  else refresh();
}

function navigate() {
  const [path, query] = location.hash.slice(1).split("?");
  const [pattern, found] = ROUTES.find(([one]) => one.test(path)) ?? [/^/, notFoundPage];
  const state = Object.fromEntries(new URLSearchParams(query));
  for (const [name, value] of Object.entries(pattern.exec(path).groups ?? {})) {
    if (value) state[name] = new URLSearchParams(`v=${value}`).get("v"); // Unlike decodeURIComponent, never throws.
  }
  const samePage = page === found && view.state.topic === state.topic && view.state.group === state.group;
  page = found;
  visit?.abort();
  visit = new AbortController();
  for (const dialog of document.querySelectorAll("dialog")) dialog.close();
  view = {
    state,
    signal: visit.signal,
    set(changes, { reload = true } = {}) {
      Object.assign(state, changes);
      if (reload) refresh();
      else if (data) update(main, page.render(data, view));
    },
  };
  document.title = `${page.title(state)} · sealog`;
  for (const link of document.querySelectorAll("nav a")) {
    link.ariaCurrent = link.hash === `#/${path.split("/")[1] ?? ""}` ? "page" : null;
  }
  if (!samePage) {
    data = undefined;
    errorBox.hidden = true;
    main.replaceChildren(empty("Loading…"));
    main.focus();
  }
  refresh();
}

function togglePause() {
  paused = !paused;
  pauseButton.ariaPressed = paused;
  pauseButton.lastChild.textContent = paused ? "Paused" : "Live";
}

function toggleTheme() {
  const root = document.documentElement.dataset;
  const dark = root.theme ? root.theme === "dark" : matchMedia("(prefers-color-scheme: dark)").matches;
  localStorage.theme = root.theme = dark ? "light" : "dark";
}

function shortcut(event) {
  if (event.ctrlKey || event.metaKey || event.altKey || event.target.closest("input, select, dialog")) return;
  const actions = { "/": () => main.querySelector("input")?.focus(), p: togglePause, t: toggleTheme };
  for (const link of document.querySelectorAll("nav a")) actions[link.dataset.key] = () => link.click();
  if (!Object.hasOwn(actions, event.key)) return;
  event.preventDefault();
  actions[event.key]();
}

if (localStorage.theme) document.documentElement.dataset.theme = localStorage.theme;
pauseButton.onclick = togglePause;
document.getElementById("theme").onclick = toggleTheme;
addEventListener("keydown", shortcut);
addEventListener("hashchange", navigate);
navigate();
