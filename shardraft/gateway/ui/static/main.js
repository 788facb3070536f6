// Polls the cluster and switches between the views. The view and its prefix are in the URL, so that links work.

import { Poller, getJson } from "./api.js";
import { bytesOf, keyItem, queryParameter } from "./bytes.js";
import { renderCharts } from "./charts.js";
import { renderCopies } from "./copies.js";
import { byId, empty, render } from "./dom.js";
import { renderEvents } from "./events.js";
import { prefixLinks } from "./folders.js";
import { capitalize, duration } from "./format.js";
import { renderGrid } from "./grid.js";
import { renderHealth } from "./health.js";
import { withMergedHistory } from "./history.js";
import { renderHosts } from "./hosts.js";
import { openKeys } from "./keys.js";
import { openLocks } from "./locks.js";
import { renderPlanner } from "./planner.js";
import { renderTree } from "./tree.js";
import { hashWithoutKey, showValueOfUrl } from "./value.js";
import "./theme.js";

const BACKGROUND_PAUSE_SECONDS = 15;
const OVERVIEW = [renderCharts, renderCopies, renderHosts, renderEvents, renderGrid, renderTree, renderPlanner];
const LISTS = new Map([["keys", openKeys], ["locks", openLocks]]);
let view = null;
let closeList = null;
let shownHash = null;

const cluster = new Poller({
  load: () => getJson("api/cluster").then(withMergedHistory),
  pauseSeconds: (data) => (document.hidden ? BACKGROUND_PAUSE_SECONDS : data.interval_seconds - data.age_seconds),
  staleSeconds: (data) =>
    data.interval_seconds + data.timeout_seconds + 2 + (document.hidden ? BACKGROUND_PAUSE_SECONDS : 0),
  onUpdate: () => (view ? renderCluster() : navigate()),
});

function renderCluster() {
  renderStatus();
  if (view !== "overview") return;
  for (const renderPart of OVERVIEW) renderPart(cluster.data);
}

function renderStatus() {
  const { data, isStale } = cluster;
  document.body.classList.toggle("stale", isStale);
  render("connection", cluster.warning);
  if (!data) return isStale && render("health", empty("The health of the cluster is unknown."));
  const verdict = isStale ? "unknown" : data.health.verdict;
  const age = duration(Math.max(1, cluster.ageSeconds));
  document.title = `${capitalize(verdict)} · shardraft`;
  render("announcement", `Cluster health: ${verdict}`);
  render("freshness", isStale ? `Not updated for ${age}` : `Updated ${age} ago`);
  render("viewer", data.viewer ? `${data.viewer.cluster} · ${data.viewer.role} role` : location.host);
  renderHealth(data, verdict);
}

function navigate() {
  if (!cluster.data) return renderStatus();
  shownHash = hashWithoutKey();
  const [, name, query] = shownHash.match(/^#\/(\w+)(.*)/) ?? [];
  view = LISTS.has(name) ? name : "overview";
  for (const each of document.querySelectorAll(".view")) each.hidden = each.id !== view;
  for (const link of document.querySelectorAll("nav a")) link.ariaCurrent = link.hash === `#/${view}` ? "page" : null;
  closeList?.();
  closeList = null;
  // A watch in each background tab would use up the six connections that a browser opens to one server.
  if (LISTS.has(view) && !document.hidden) {
    const readable = cluster.data.prefixes.map((each) => bytesOf(each, "prefix"));
    const searched = queryParameter(query, "prefix");
    const prefix = (searched ?? queryParameter(query, "folder")) || (readable[0] ?? "");
    byId(view).querySelector("input").value = keyItem(prefix).key ?? "";
    render(`${view}-prefixes`, prefixLinks(view, readable, prefix));
    closeList = LISTS.get(view)({ prefix, readable, isSearch: searched !== undefined });
  }
  renderCluster();
  showValueOfUrl();
}

for (const name of LISTS.keys()) {
  byId(name).addEventListener("submit", (event) => {
    event.preventDefault();
    // A search starts on its first page, even if it repeats the last one.
    history.pushState({ cursors: [] }, "", `#/${name}?${new URLSearchParams(new FormData(event.target))}`);
    navigate();
  });
}
// The list stays as it is while the dialog of a value opens or closes, and so keeps its focus.
addEventListener("hashchange", () => (hashWithoutKey() === shownHash ? showValueOfUrl() : navigate()));
addEventListener("resize", renderCluster);
document.addEventListener("visibilitychange", () => {
  cluster.refresh();
  navigate();
});
setInterval(renderStatus, 1000);
