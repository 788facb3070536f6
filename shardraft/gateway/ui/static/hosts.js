// A row for each voter host: its state, its use of the machine, and its share of the shards.

import { badge, empty, html, render } from "./dom.js";
import { compact, count, duration, percent, size, sum } from "./format.js";

const FIGURES = {
  Busy: (host) => busy(host.busy_percent),
  CPU: (host) => percent(host.cpu_percent),
  Memory: (host) => size(host.memory_bytes),
  Leaders: (host, held) => `${count(held.filter((shard) => shard.leader === host.id).length)} of ${count(held.length)}`,
  "Writes/s": (host, held) => writes(held),
  Size: (host, held, placement) => size(sum(held.map((shard) => placement.sizes?.[shard.id]))),
  "Free space": (host) => size(host.free_bytes),
  Uptime: (host) => duration(host.uptime_seconds),
};

const SLOWNESS = {
  "disk-slow": "Slow disk", throttled: "Throttled", overloaded: "Overloaded", "connection-storm": "Connection storm",
};

export function renderHosts({ hosts, shards, placement }) {
  if (!hosts.length) return render("hosts", empty("Unknown until a host answers."));
  render("hosts", html("table", { class: hosts.length > 6 ? "stacking dense" : "stacking" },
    html("thead", {}, html("tr", {},
      ["Host", "State"].map((name) => html("th", { scope: "col" }, name)),
      Object.keys(FIGURES).map((name) => html("th", { scope: "col", class: "number" }, name)))),
    bodiesByDomain(hosts, 2 + Object.keys(FIGURES).length,
      (host) => row(host, shards.filter((shard) => host.id in shard.replicas), placement))));
}

/** Returns a table body for each group of hosts, or a single one if headings would group nothing. */
export function bodiesByDomain(hosts, columns, rowOf) {
  const groups = groupedBy(hosts, "domain").flatMap(groupsOfDomain);
  if (groups.length === 1 || groups.length === hosts.length) return html("tbody", {}, hosts.map(rowOf));
  return groups.map(({ heading, members }) => {
    const reachable = members.filter((host) => host.is_reachable).length;
    return html("tbody", { "data-domain": members[0].domain },
      html("tr", { class: "domain" }, html("th", { scope: "rowgroup", colspan: columns },
        `${heading} `, html("span", {}, `${reachable} of ${members.length} reachable`))),
      members.map(rowOf));
  });
}

/** A failure domain is one group, unless several machines divide its hosts into smaller groups. */
function groupsOfDomain(hosts) {
  const [domain, machines] = [hosts[0].domain || "Unknown failure domain", groupedBy(hosts, "machine")];
  if (machines.length === 1 || machines.length === hosts.length) return [{ heading: domain, members: hosts }];
  return machines.map((members) => ({ heading: `${domain}, ${members[0].machine || "unknown machine"}`, members }));
}

const groupedBy = (hosts, field) =>
  [...new Set(hosts.map((host) => host[field]))].map((value) => hosts.filter((host) => host[field] === value));

function row(host, held, placement) {
  const title = `Version ${host.version ?? "unknown"}, failure domain ${host.domain || "unknown"}`;
  return html("tr", { "data-host": host.id },
    html("th", { scope: "row", title }, `Host ${host.id} `, html("small", {}, host.endpoint ?? "address unknown")),
    html("td", {}, stateOf(host, placement)),
    Object.entries(FIGURES).map(([name, figure]) =>
      html("td", { class: host.is_reachable ? "number" : "number note", "data-label": name },
        host.is_reachable ? figure(host, held, placement) : "unknown")));
}

/** A shard has no rate until it was surveyed twice, so a split or an election leaves only a lower bound. */
function writes(shards) {
  const [total, known] = [sum(shards.map((shard) => shard.writes)), sum(shards.map((shard) => shard.writes ?? 0))];
  return total === null && known > 0 ? `≥ ${compact(known)}` : compact(total);
}

/** The bar is full when the main loop never waits for work, because the host can then serve no more. */
const busy = (value) => [
  percent(value),
  value != null && html("progress", { max: 100, value, class: value >= 90 && "degraded", "aria-label": "Busy share" }),
];

function stateOf(host, placement) {
  if (!host.is_reachable) return badge("unavailable", "Unreachable");
  if (!host.is_ready) return badge("degraded", "Not ready");
  if (placement.draining?.includes(host.id)) return badge("moving", "Draining");
  if (placement.in_maintenance?.includes(host.id)) return badge("moving", "Maintenance");
  if (host.slowness?.length) return host.slowness.map((code) => badge("warning", SLOWNESS[code]));
  return badge("healthy", "Up");
}
