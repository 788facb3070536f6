// The learner tree, drawn from left to right, with lag and proved age on each edge.

import { byId, empty, notice, onActivate, render, svg, table } from "./dom.js";
import { capitalize, compact, count, duration, plural, worst } from "./format.js";
import { EDGE_SPACING, LABELLED_EDGES_MAX, layOut } from "./tree-layout.js";

const NODE_WIDTH = 132;
const NODE_HEIGHT = 38;
const LABEL_WIDTH = 168;
const COLUMN_WIDTH_MIN = 336;
const COLUMN_WIDTH_MAX = 440;
const MARGIN = 20;
const DEPARTURES_SHOWN = 6;
const unfolded = new Set();
let latest;

export function renderTree(data = latest) {
  latest = data;
  byId("edge-details").hidden = !data.edges.length;
  render("departed", data.departed_learners.length > 0 && departures(data.departed_learners));
  render("edges", byId("edge-details").open && edgeTable(data.edges));
  if (data.learners.length) return render("tree", drawing(data));
  const isKnown = data.hosts.some((host) => host.is_reachable);
  render("tree", empty(isKnown ? "No learners (read replicas) are connected." : "Unknown until a host answers."));
}

function departures(learners) {
  const named = learners.slice(0, DEPARTURES_SHOWN)
    .map(({ id, age_seconds }) => `learner ${id} (last seen ${duration(age_seconds)} ago)`);
  const omitted = learners.length - named.length;
  return notice(`No longer in the tree: ${named.join(", ")}`, omitted > 0 && ` and ${omitted} more`, ".");
}

function drawing(data) {
  const { nodes, height } = layOut(data, unfolded);
  const depth = Math.max(...nodes.map((node) => node.column));
  byId("tree").classList.toggle("deep", depth > 2);
  const fitting = Math.floor((byId("tree").clientWidth - NODE_WIDTH - 2 * MARGIN) / depth);
  const columnWidth = Math.min(COLUMN_WIDTH_MAX, Math.max(COLUMN_WIDTH_MIN, fitting));
  for (const node of nodes) node.x = MARGIN + node.column * columnWidth;
  const visible = new Map(nodes.map((node) => [node.id, node]));
  return svg("svg", { width: depth * columnWidth + NODE_WIDTH + 2 * MARGIN, height },
    svg("g", {}, nodes.filter((node) => node.parent).map((node) => edgesInto(node, visible))),
    svg("g", {}, nodes.map(box)));
}

const age = (seconds) => (seconds == null ? "unknown" : `≤ ${duration(seconds)}`);
const label = (edge) => `lag ${compact(edge.lag_entries)} · age ${age(edge.age_seconds)}`;

function edgesInto(node, visible) {
  const source = (edge) => visible.get(edge.parent) ?? node.parent;
  if (node.kind === "group") {
    const worstOf = (name) => worst(node.members.map((member) => member[name]));
    const text = label({ lag_entries: worstOf("lag_entries"), age_seconds: worstOf("age_seconds") });
    return connector([node.parent], node, 0, !node.isOpen && text);
  }
  if (!node.edges.length) return connector([node.parent], node, 0, label(node));
  if (node.edges.length > LABELLED_EDGES_MAX) return connector(node.edges.map(source), node, 0, label(node));
  return node.edges.toSorted((a, b) => source(a).y - source(b).y).map((edge, index) =>
    connector([source(edge)], node, (index - (node.edges.length - 1) / 2) * EDGE_SPACING, label(edge)));
}

function connector(sources, node, offset, text) {
  const [x, y] = [node.x - LABEL_WIDTH, node.y + offset];
  const path = (source) => {
    const start = source.x + NODE_WIDTH;
    const middle = (start + x) / 2;
    return `M${start} ${source.y}C${middle} ${source.y} ${middle} ${y} ${x} ${y}`;
  };
  return svg("g", { class: `edge ${toneOf(node)}`, "data-parent": sources[0].id, "data-child": node.id },
    svg("path", { d: `${sources.map(path).join("")}H${node.x - 8}L${node.x} ${node.y + offset / 2}` }),
    svg("text", { x: node.x - 10, y: y - 6 }, text));
}

function toneOf(node) {
  if (node.kind === "group") {
    const tones = node.members.map(toneOf);
    return ["unavailable", "degraded", "unknown", "healthy"].find((tone) => tones.includes(tone));
  }
  if (node.kind === "detached" || node.edges[0]?.state === "not advertised") return "unknown";
  if (!node.is_reachable) return "unavailable";
  if (node.hasProblem) return "degraded";
  return node.lag_entries === null ? "unknown" : "healthy";
}

function captionOf(node) {
  if (node.kind === "detached") return ["No parent", "or not reported"];
  if (node.kind === "group") {
    const problems = node.members.filter((member) => member.hasProblem).length;
    const summary = problems ? `${problems} with problems` : "Show all";
    return [plural(node.members.length, "learner"), node.isOpen ? "Hide" : summary];
  }
  const unusual = node.edges.find((edge) => edge.state !== "streaming")?.state;
  const usual = node.kind === "host" ? "voter" : `tier ${node.tier}`;
  return [`${capitalize(node.kind)} ${node.id}`, capitalize(unusual ?? (node.is_reachable ? usual : "unreachable"))];
}

function box(node) {
  const [name, detail] = captionOf(node);
  const attributes = node.kind === "group"
    ? { role: "button", tabindex: 0, "aria-expanded": String(node.isOpen), "data-item": node.parent.id }
    : { "data-node": node.id };
  const transform = `translate(${node.x} ${node.y - NODE_HEIGHT / 2})`;
  // Ids can have ten digits.
  const squeezed = name.length > 14 && { textLength: NODE_WIDTH - 32, lengthAdjust: "spacingAndGlyphs" };
  return svg("g", { class: `node ${node.kind} ${toneOf(node)}`, transform, ...attributes },
    svg("rect", { width: NODE_WIDTH, height: NODE_HEIGHT, rx: 7 }),
    svg("circle", { cx: 14, cy: NODE_HEIGHT / 2, r: 4 }),
    svg("text", { x: 26, y: 16, ...squeezed }, name),
    svg("text", { x: 26, y: 30, class: "detail" }, detail));
}

const edgeTable = (edges) =>
  table({ Learner: "", Address: "", Tier: "", Parent: "", State: "", Shards: "number", Lag: "number", Age: "number" },
    edges.map((edge) => [
      edge.child, edge.endpoint ?? "unknown", edge.tier, edge.parent ?? "none", edge.state,
      count(edge.shards || null), count(edge.lag_entries), age(edge.age_seconds),
    ]));

onActivate("tree", (parent) => {
  if (!unfolded.delete(Number(parent))) unfolded.add(Number(parent));
  renderTree();
});
byId("edge-details").addEventListener("toggle", () => renderTree());
