// Decides which nodes of the learner tree are drawn, and where. In a large tree, neighbors are folded into groups.

export const EDGE_SPACING = 20;
export const LABELLED_EDGES_MAX = 4;
const ROW_HEIGHT = 50;
const UNFOLDED_LEARNERS_MAX = 16;
const NEIGHBORS_SHOWN = 3;

/** Returns the visible nodes, each with a `column` and a `y`. `unfolded` has the ids of parents whose group is open. */
export function layOut(data, unfolded) {
  const isLarge = data.learners.length > UNFOLDED_LEARNERS_MAX;
  const nodes = [];
  let height = 0;

  function place(node, column) {
    const top = height;
    const children = isLarge ? fold(node, unfolded.has(node.id)) : node.children;
    const labels = node.edges.length > LABELLED_EDGES_MAX ? 1 : node.edges.length;
    const ownHeight = ROW_HEIGHT + Math.max(0, labels - 1) * EDGE_SPACING;
    const firstDescendant = nodes.push(node);
    for (const child of children) place(child, column + 1);
    const padding = Math.max(0, top + ownHeight - height);
    for (const descendant of nodes.slice(firstDescendant)) descendant.y += padding / 2;
    height += padding;
    Object.assign(node, { column, y: (top + height) / 2 });
  }

  for (const root of roots(data)) place(root, 0);
  return { nodes, height };
}

function roots({ hosts, learners, edges, health }) {
  const troubled = new Set(health.findings.flatMap((each) => (each.severity === "warning" ? [] : each.hosts)));
  const create = (kind, fields) => ({ kind, tier: 0, ...fields, edges: [], children: [] });
  const nodes = [...hosts.map((each) => create("host", each)), ...learners.map((each) => create("learner", each))];
  const byId = new Map(nodes.map((node) => [node.id, node]));
  const detached = create("detached", { id: 0 });
  for (const edge of edges) byId.get(edge.child).edges.push(edge);
  for (const node of nodes) {
    const hasFinding = [node.id, ...(node.parts ?? [])].some((id) => troubled.has(id));
    node.hasProblem = hasFinding || node.edges.some((edge) => edge.state !== "streaming");
    if (node.kind === "host") continue;
    // A learner can have different parents for different shards. It is placed beside the deepest, so that no edge runs
    // backwards. Among equals, the one that feeds the most shards wins.
    // Reports are not simultaneous, so the tiers are compared to rule out cycles.
    const parents = node.edges.toSorted((a, b) => b.shards - a.shards).map((edge) => byId.get(edge.parent));
    const above = parents.filter((parent) => parent && parent.tier < node.tier);
    node.parent = above.toSorted((a, b) => b.tier - a.tier)[0] ?? detached;
    node.parent.children.push(node);
  }
  const feeding = new Set(edges.map((edge) => edge.parent));
  const shown = nodes.filter((node) => node.kind === "host" && feeding.has(node.id));
  return detached.children.length ? [...shown, detached] : shown;
}

const subtree = (node) => [node, ...node.children.flatMap(subtree)];
const containsProblem = (node) => subtree(node).some((each) => each.hasProblem);

/** The children to draw: those with problems first, and one group for the rest. */
function fold(parent, isOpen) {
  const others = parent.kind === "learner" ? [] : parent.children.filter((child) => !containsProblem(child));
  const shown = [...parent.children.filter(containsProblem), ...others].slice(0, NEIGHBORS_SHOWN);
  const folded = parent.children.filter((child) => !shown.includes(child));
  if (folded.length < 2) return parent.children;
  const group = { kind: "group", parent, isOpen, members: folded.flatMap(subtree), edges: [], children: [] };
  return [...shown, group, ...(isOpen ? folded : [])];
}
