// The moves in progress, and the planner's next steps with their reasons.

import { badge, empty, html, render } from "./dom.js";
import { count, sentence, size } from "./format.js";

const STEPS_SHOWN = 8;

export function renderPlanner({ placement, shards }) {
  const step = (tone, kind, text) => html("li", {}, badge(tone, kind), html("p", {}, sentence(text)));
  const steps = [
    ...shards.filter((shard) => shard.change).map(({ id, change }) => step("moving", "Moving", `shard ${id}: ${change}`)),
    ...(placement.steps ?? []).map(({ is_waiting, text }) =>
      is_waiting || !placement.is_on ? step("unknown", "Waiting", text) : step("moving", "Next", text)),
  ];
  const [tone, state, explanation] = stateOf(placement);
  const omitted = steps.length - STEPS_SHOWN;
  render("planner",
    html("header", {}, html("h2", {}, "Planner"), badge(tone, state)),
    html("p", { class: "note padded" }, sentence(explanation), !placement.error && ` ${splitsOf(placement)} `,
      placement.advice && sentence(`${placement.advice}.`)),
    steps.length > 0 && html("ul", { class: "feed" }, steps.slice(0, STEPS_SHOWN)),
    omitted > 0 && html("p", { class: "note padded" }, sentence(`${count(omitted)} more: see \`shardraft plan\`.`)),
    !steps.length && !placement.error &&
      empty(html("strong", {}, "Nothing to do"), "No move or split would improve the balance."));
}

function splitsOf({ is_reshaping, split_bytes }) {
  return is_reshaping ? `Shards are split at ${size(split_bytes)}, or for load.` : "Shards are not split.";
}

function stateOf({ error, is_on, coordinator }) {
  if (error) return ["unknown", "Unknown", `the plan and the shard sizes are unknown: ${error}.`];
  if (!is_on) return ["degraded", "Off", "it starts no moves until you run `shardraft plan --on`."];
  if (!coordinator) return ["degraded", "Blocked", "no host can carry out moves, because no shard has a leader."];
  return ["healthy", "On", `host ${coordinator} coordinates rebalancing, drains and the replacement of dead hosts.`];
}
