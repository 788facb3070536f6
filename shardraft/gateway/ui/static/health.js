// The verdict with its reasons and remedies, and the cluster's totals.

import { badge, html, onActivate, render, svg } from "./dom.js";
import { capitalize, count, plural, sentence, size, sum } from "./format.js";

const FINDINGS_SHOWN = 4;
const BEFORE_DEPLOYMENT_STEPS = /\. (?=In a deployment: )/;
const VERDICTS = {
  healthy: { icon: "M7 12.5l3.5 3.5 6.5-7.5", text: "Every shard has a leader, and all voters are in sync." },
  degraded: { icon: "M12 7v6M12 17v0", text: "Every shard has a quorum, but the cluster needs attention." },
  unavailable: { icon: "M8 8l8 8M16 8l-8 8", text: "Some or all keys cannot be written through this gateway." },
  unknown: { icon: "M7 12h10" },
};
// Other findings, such as a lack of disk space, can make writes fail although every shard has a quorum.
const HARMLESS_TO_WRITES = /^(host-unreachable|replicas-(missing|behind)|catching-up|joining|learner-.*|archive-behind)$/;
const WRITES_WORK = "Every shard has a quorum, so writes still work. The cluster needs attention.";
const expanded = { findings: false, deployment: false };
let latest;

export function renderHealth(data, verdict) {
  latest = [data, verdict];
  const { icon, text = `The last known verdict was "${data.health.verdict}".` } = VERDICTS[verdict];
  const { findings } = data.health;
  const departed = data.departed_learners.length;
  const writesWork = verdict === "degraded" &&
    findings.every(({ severity, code }) => severity === "warning" || HARMLESS_TO_WRITES.test(code));
  const shown = expanded.findings ? findings : findings.slice(0, FINDINGS_SHOWN);
  const groups = [...Map.groupBy(shown, ({ remedy }) => remedy).values()];
  render("health",
    html("div", { class: `verdict ${verdict}` },
      svg("svg", { viewBox: "0 0 24 24", "aria-hidden": true }, svg("path", { d: icon })),
      html("div", {}, html("h2", {}, capitalize(verdict)), html("p", {}, writesWork ? WRITES_WORK : text),
        departed > 0 && html("p", {}, `${plural(departed, "undeclared learner")} left the tree.`)),
      totals(data)),
    shown.length > 0 && html("ul", { class: "findings" }, groups.map((group) => findingsWithRemedy(group, data.is_local))),
    findings.length > FINDINGS_SHOWN && html("button", { class: "link more", "data-item": "findings" },
      expanded.findings ? "Show fewer findings" : `Show all ${findings.length} findings`));
}

function totals({ hosts, shards, learners, missing_learners, placement }) {
  const total = (name, ...value) => html("div", {}, html("dt", {}, name), html("dd", {}, value));
  const share = (items, isGood) => [count(items.filter(isGood).length), html("small", {}, ` / ${count(items.length)}`)];
  const isReachable = (each) => each.is_reachable;
  const isKnown = hosts.some(isReachable);
  return html("dl", { class: "totals" },
    total("Hosts reachable", hosts.length ? share(hosts, isReachable) : "unknown"),
    total("Shards with a leader", isKnown ? share(shards, (shard) => shard.leader) : "unknown"),
    total("Learners reachable", isKnown || learners.length ? share([...learners, ...missing_learners], isReachable) : "unknown"),
    total("Estimated size", size(isKnown ? sum(shards.map((shard) => placement.sizes?.[shard.id])) : null)));
}

/** A cluster on loopback is not a deployment. Of any other, the gateway cannot tell, so the reader chooses. */
function findingsWithRemedy(findings, isLocal) {
  const [{ severity, remedy, page }] = findings; // The worst finding comes first.
  const [steps, deploymentSteps] = remedy.split(BEFORE_DEPLOYMENT_STEPS);
  const hasChoice = deploymentSteps && !isLocal;
  return html("li", {},
    badge(severity, capitalize(severity)),
    html("div", {}, findings.map(({ reason }) => html("p", { class: "reason" }, sentence(reason)))),
    html("div", {},
      html("p", { class: "remedy" }, sentence(steps)),
      hasChoice && html("button", { class: "link", "data-item": `deployment ${findings[0].reason}` },
        `${expanded.deployment ? "Hide" : "Show"} the steps for shardraft deploy`),
      hasChoice && expanded.deployment && html("p", { class: "remedy" }, sentence(deploymentSteps)),
      page && html("p", {}, "Procedure: ", html("code", {}, page))));
}

onActivate("health", (item) => {
  const [name] = item.split(" ");
  expanded[name] = !expanded[name];
  renderHealth(...latest);
});
