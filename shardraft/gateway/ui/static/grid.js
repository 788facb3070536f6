// A row for each host and a column for each shard. If the shards do not fit, they are paged below a map of all of them.

import { badge, byId, empty, html, onActivate, render } from "./dom.js";
import { compact, count, duration, size, sum } from "./format.js";

const HOST_COLUMNS_WIDTH = 640;
const SHARD_COLUMN_WIDTH = 66;
const COLUMNS_MIN = 8;
// Each state has its own symbol, so that colour is never the only difference.
const REPLICAS = {
  leader: ["L", "Leader"],
  follower: ["F", "Follower"],
  joining: ["+", "Joining"],
  behind: ["!", "Behind"],
  missing: ["×", "Missing"],
  unknown: ["?", "Unknown"],
};
const SEVERITIES = ["unavailable", "degraded", "moving", "healthy"];
const ORDERS = {
  problems: (shard) => SEVERITIES.indexOf(shard.condition),
  load: (shard) => -(shard.writes ?? -1),
  size: (shard) => -(shard.size ?? -1),
  id: (shard) => shard.id,
};
let latest;
let page = 0;

export function renderGrid(data = latest) {
  latest = data;
  const shards = annotatedShards(data);
  const columns = Math.max(COLUMNS_MIN, Math.floor((byId("grid").clientWidth - HOST_COLUMNS_WIDTH) / SHARD_COLUMN_WIDTH));
  const isPaged = shards.length > columns;
  byId("grid-tools").hidden = !isPaged;
  if (!shards.length) return render("grid", empty("Hosts and shards are unknown until a host answers."));
  const shown = isPaged ? renderPager(shards, columns) : shards;
  const headings = ["Leaders", "Size", "Writes/s", "Free space"];
  const footer = (name, text) =>
    html("tr", {}, html("th", { scope: "row", colspan: 2 + headings.length, class: "number" }, name),
      shown.map((shard) => html("td", { class: "shard" }, text(shard))));
  render("grid", html("table", { class: data.hosts.length > 6 && "dense" },
    html("thead", {}, html("tr", {},
      ["Host", "State"].map((name) => html("th", { scope: "col" }, name)),
      headings.map((name) => html("th", { scope: "col", class: "number" }, name)),
      shown.map(({ id }) => html("th", { scope: "col", class: id === searched() ? "shard found" : "shard" },
        isPaged ? `#${id}` : `Shard ${id}`)))),
    html("tbody", {}, data.hosts.map((host) => hostRow(host, shards, shown, data.placement))),
    html("tfoot", {},
      footer("Shard size", (shard) => size(shard.size)),
      footer("Shard writes/s", (shard) => compact(shard.writes)),
      footer("Shard load/s, with reads", (shard) => compact(data.placement.loads?.[shard.id])))));
}

const searched = () => byId("shard-search").valueAsNumber;

function annotatedShards({ shards, health, placement }) {
  const worstLast = health.findings.filter((finding) => finding.severity !== "warning").reverse();
  const severities = new Map(worstLast.flatMap((finding) => finding.shards.map((id) => [id, finding.severity])));
  return shards.map((shard) => ({
    ...shard,
    size: placement.sizes?.[shard.id],
    condition: shard.leader ? severities.get(shard.id) ?? (shard.change ? "moving" : "healthy") : "unavailable",
  }));
}

/** Returns the shards of the current page. */
function renderPager(shards, columns) {
  const rank = ORDERS[byId("shard-order").value];
  const ordered = shards.toSorted((a, b) => rank(a) - rank(b));
  const found = ordered.findIndex((shard) => shard.id === searched());
  const lastPage = Math.ceil(shards.length / columns) - 1;
  page = found >= 0 ? Math.floor(found / columns) : Math.max(0, Math.min(page, lastPage));
  const shown = ordered.slice(page * columns, (page + 1) * columns);
  byId("grid-previous").ariaDisabled = page === 0;
  byId("grid-next").ariaDisabled = page === lastPage;
  render("grid-range", found < 0 && searched() >= 0 && `There is no shard ${searched()}. `,
    `${count(page * columns + 1)}–${count(page * columns + shown.length)} of ${count(shards.length)} shards`);
  renderMap(shards, shown);
  return shown;
}

function renderMap(shards, shown) {
  const peak = Math.max(1, ...shards.map((shard) => shard.writes ?? 0));
  const tile = (shard) => {
    const load = shard.writes === null ? "unknown" : Math.ceil(4 * Math.sqrt(shard.writes / peak));
    return html("i", {
      class: `tile ${shard.condition} load-${load}${shown.includes(shard) ? " shown" : ""}`,
      title: `Shard ${shard.id}: ${shard.condition}, size ${size(shard.size)}, writes/s ${compact(shard.writes)}`,
      "data-item": shard.id,
    });
  };
  const total = (name) => html("li", {}, name === "healthy"
    ? [0, 2, 4].map((load) => html("i", { class: `tile healthy load-${load}` }))
    : html("i", { class: `tile ${name}` }),
  `${count(shards.filter((shard) => shard.condition === name).length)} ${name}`,
  name === "healthy" && ", from idle to busiest");
  render("shard-map",
    html("div", { class: "tiles", role: "img", "aria-label": "Map of all shards" }, shards.map(tile)),
    html("ul", { class: "legend" }, SEVERITIES.toReversed().map(total)));
}

function hostRow(host, shards, shown, placement) {
  const held = shards.filter((shard) => host.id in shard.replicas);
  const figures = [
    `${count(held.filter((shard) => shard.leader === host.id).length)} of ${count(held.length)}`,
    size(sum(held.map((shard) => shard.size))),
    compact(sum(held.map((shard) => shard.writes))),
    size(host.free_bytes),
  ];
  const title = host.is_reachable &&
    `Version ${host.version}, up for ${duration(host.uptime_seconds)}, failure domain ${host.domain || "unknown"}`;
  const figure = (text) => host.is_reachable
    ? html("td", { class: "number" }, text)
    : html("td", { class: "number note" }, "unknown");
  return html("tr", { "data-host": host.id },
    html("th", { scope: "row", title }, `Host ${host.id} `, html("small", {}, host.endpoint ?? "address unknown")),
    html("td", {}, hostBadge(host, placement)),
    figures.map(figure),
    shown.map((shard) => html("td", { class: "shard" }, replica(shard, host.id))));
}

function hostBadge(host, placement) {
  if (!host.is_reachable) return badge("unavailable", "Unreachable");
  if (host.is_ready === false) return badge("degraded", "Not ready");
  if (placement.draining?.includes(host.id)) return badge("moving", "Draining");
  if (placement.in_maintenance?.includes(host.id)) return badge("moving", "Maintenance");
  return badge("healthy", "Up");
}

function replica(shard, host) {
  const state = shard.replicas[host];
  if (!state) return null;
  const [symbol, name] = REPLICAS[state];
  const title = state === "leader" ? name : `${name}, lag ${count(shard.lags[host])}`;
  return html("span", { class: `replica ${state}`, role: "img", title, "aria-label": title }, symbol);
}

function show(newPage, shard = "") {
  page = newPage;
  byId("shard-search").value = shard;
  renderGrid();
}

render("grid-legend", Object.entries(REPLICAS).map(([state, [symbol, name]]) =>
  html("li", {}, html("span", { class: `replica ${state}`, "aria-hidden": true }, symbol), name)));
byId("grid-previous").addEventListener("click", () => show(page - 1));
byId("grid-next").addEventListener("click", () => show(page + 1));
byId("shard-order").addEventListener("change", () => show(0));
byId("shard-search").addEventListener("input", () => renderGrid());
onActivate("shard-map", (shard) => show(page, shard));
