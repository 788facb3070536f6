// The learner tree, drawn from left to right, with lag and proved age on each edge.

import { byId, empty, notice, onActivate, render, svg, table } from "./dom.js";
import { capitalize, compact, count, duration, percent, plural, size, worst } from "./format.js";
import { EDGE_SPACING, LABELLED_EDGES_MAX, layOut } from "./tree-layout.js";

const NODE_WIDTH = 132;
const NODE_HEIGHT = 38;
const LABEL_WIDTH = 168;
const COLUMN_WIDTH_MIN = 336;
const COLUMN_WIDTH_MAX = 440;
const MARGIN = 20;
const OUTLINE_WIDTH_MAX = 640;
const OUTLINE_INDENT = 16;
const OUTLINE_ROW_HEIGHT = 46;
const DETAIL_LENGTH_MAX = 16;
const ABSENCES_SHOWN = 6;
const unfolded = new Set();
let latest;

export function renderTree(data = latest) {
  latest = data;
  byId("edge-details").hidden = !data.edges.length;
  render("departed",
    absences("Expected, but missing", data.missing_learners), absences("No longer in the tree", data.departed_learners));
  render("edges", byId("edge-details").open && edgeTable(data));
  if (data.learners.length) return render("tree", drawing(data));
  const isKnown = data.hosts.some((host) => host.is_reachable);
  render("tree", empty(isKnown ? "No learners (read replicas) are connected." : "Unknown until a host answers."));
}

function absences(title, ids) {
  const named = ids.slice(0, ABSENCES_SHOWN).map((id) => `learner ${id}`);
  const omitted = ids.length - named.length;
  return ids.length > 0 && notice(`${title}: ${named.join(", ")}`, omitted > 0 && ` and ${omitted} more`, ".");
}

function drawing(data) {
  const { nodes, height } = layOut(data, unfolded);
  if (byId("tree").clientWidth < OUTLINE_WIDTH_MAX) return outline(nodes);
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

/** The tree for a narrow screen: each node is indented below its parent, with its lag and age beside it. */
function outline(nodes) {
  nodes.forEach((node, row) =>
    Object.assign(node, { x: (node.column + 1) * OUTLINE_INDENT, y: (row + 0.5) * OUTLINE_ROW_HEIGHT }));
  const edge = (node) =>
    svg("g", { class: `edge ${toneOf(node)}`, "data-parent": node.parent.id, "data-child": node.id },
      svg("path", { d: `M${node.parent.x + OUTLINE_INDENT / 2} ${node.parent.y}V${node.y}H${node.x}` }),
      svg("text", { x: node.x + NODE_WIDTH + 10, y: node.y + 4 }, label(node.kind === "group" ? worstOf(node) : node)));
  const width = Math.max(...nodes.map((node) => node.x)) + NODE_WIDTH + LABEL_WIDTH;
  return svg("svg", { class: "outline", width, height: nodes.length * OUTLINE_ROW_HEIGHT },
    svg("g", {}, nodes.filter((node) => node.parent).map(edge)),
    svg("g", {}, nodes.map(box)));
}

const worstOf = ({ members }) => ({
  lag_entries: worst(members.map((member) => member.lag_entries)),
  age_seconds: worst(members.map((member) => member.age_seconds)),
});
const age = (seconds) => (seconds == null ? "unknown" : `≤ ${duration(seconds)}`);
const label = (edge) => `lag ${compact(edge.lag_entries)} · age ${age(edge.age_seconds)}`;

function edgesInto(node, visible) {
  const source = (edge) => visible.get(edge.parent) ?? node.parent;
  if (node.kind === "group") return connector([node.parent], node, 0, !node.isOpen && label(worstOf(node)));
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
  const unusual = node.part_problems || node.edges.find((edge) => edge.state !== "streaming")?.state;
  const parts = node.parts?.length ? `, ${node.parts.length} parts` : "";
  const usual = node.kind === "host" ? "voter" : `tier ${node.tier}${parts}`;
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
  // The table of links has the full text.
  const shortDetail = node.part_problems?.length > DETAIL_LENGTH_MAX ? "Needs attention" : detail;
  return svg("g", { class: `node ${node.kind} ${toneOf(node)}`, transform, ...attributes },
    node.is_reachable && svg("title", {}, `CPU ${percent(node.cpu_percent)}, memory ${size(node.memory_bytes)}`),
    svg("rect", { width: NODE_WIDTH, height: NODE_HEIGHT, rx: 7 }),
    svg("circle", { cx: 14, cy: NODE_HEIGHT / 2, r: 4 }),
    svg("text", { x: 26, y: 16, ...squeezed }, name),
    svg("text", { x: 26, y: 30, class: "detail" }, shortDetail));
}

function edgeTable({ edges, learners }) {
  const byChild = new Map(learners.map((learner) => [learner.id, learner]));
  const figures = { Shards: "number", Lag: "number", Age: "number", CPU: "number", Memory: "number" };
  return table({ Learner: "", Address: "wide", Tier: "", Parent: "", State: "", ...figures }, edges.map((edge) => [
    edge.child, edge.endpoint ?? "unknown", edge.tier, edge.parent ?? "none",
    byChild.get(edge.child).part_problems || edge.state,
    count(edge.shards || null), count(edge.lag_entries), age(edge.age_seconds),
    percent(byChild.get(edge.child).cpu_percent), size(byChild.get(edge.child).memory_bytes),
  ]));
}

onActivate("tree", (parent) => {
  if (!unfolded.delete(Number(parent))) unfolded.add(Number(parent));
  renderTree();
});
byId("edge-details").addEventListener("toggle", () => renderTree());
