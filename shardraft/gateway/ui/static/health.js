// The verdict with its reasons and remedies, and the cluster's totals.

import { badge, html, onActivate, render, svg } from "./dom.js";
import { capitalize, count, sentence, size, sum } from "./format.js";

const FINDINGS_SHOWN = 4;
const BEFORE_DEPLOYMENT_STEPS = /\. (?=In a deployment: )/;
const VERDICTS = {
  healthy: { icon: "M7 12.5l3.5 3.5 6.5-7.5", text: "Every shard has a leader, and all voters are in sync." },
  degraded: { icon: "M12 7v6M12 17v0", text: "Every shard has a quorum, but the cluster needs attention." },
  unavailable: { icon: "M8 8l8 8M16 8l-8 8", text: "Some or all keys cannot be written through this gateway." },
  unknown: { icon: "M7 12h10" },
};
let showsAll = false;
let latest;

export function renderHealth(data, verdict) {
  latest = [data, verdict];
  const { icon, text = `The last known verdict was "${data.health.verdict}".` } = VERDICTS[verdict];
  const { findings } = data.health;
  const shown = showsAll ? findings : findings.slice(0, FINDINGS_SHOWN);
  render("health",
    html("div", { class: `verdict ${verdict}` },
      svg("svg", { viewBox: "0 0 24 24", "aria-hidden": true }, svg("path", { d: icon })),
      html("div", {}, html("h2", {}, capitalize(verdict)), html("p", {}, text)),
      totals(data)),
    shown.length > 0 && html("ul", { class: "findings" }, shown.map(finding)),
    findings.length > FINDINGS_SHOWN && html("button", { class: "link more", "data-item": "findings" },
      showsAll ? "Show fewer findings" : `Show all ${findings.length} findings`));
}

function totals({ hosts, shards, learners, placement }) {
  const total = (name, ...value) => html("div", {}, html("dt", {}, name), html("dd", {}, value));
  const share = (items, isGood) => [count(items.filter(isGood).length), html("small", {}, ` / ${count(items.length)}`)];
  const isReachable = (each) => each.is_reachable;
  const isKnown = hosts.some(isReachable);
  return html("dl", { class: "totals" },
    total("Hosts reachable", hosts.length ? share(hosts, isReachable) : "unknown"),
    total("Shards with a leader", isKnown ? share(shards, (shard) => shard.leader) : "unknown"),
    total("Learners reachable", isKnown || learners.length ? share(learners, isReachable) : "unknown"),
    total("Estimated size", size(isKnown ? sum(shards.map((shard) => placement.sizes?.[shard.id])) : null)));
}

const finding = ({ severity, reason, remedy, page }) =>
  html("li", {},
    badge(severity, capitalize(severity)),
    html("p", { class: "reason" }, sentence(reason)),
    html("div", {},
      remedy.split(BEFORE_DEPLOYMENT_STEPS).map((steps) => html("p", { class: "remedy" }, sentence(steps))),
      page && html("p", {}, "Procedure: ", html("code", {}, page))));

onActivate("health", () => {
  showsAll = !showsAll;
  renderHealth(...latest);
});
