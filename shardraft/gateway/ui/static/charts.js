// Throughput over the last minutes. An unknown value is a gap in the line.

import { html, render, svg } from "./dom.js";
import { compact, duration } from "./format.js";

const CHARTS = [
  { name: "writes", title: "Writes", unit: "keys/s" },
  { name: "reads", title: "Reads", unit: "requests/s" },
  { name: "sync_ms", title: "Mean log sync time", unit: "ms" },
  { name: "rejections", title: "Overloads and timeouts", unit: "requests/s" },
];

export function renderCharts({ history }) {
  const minutes = Math.max(1, Math.ceil(history[0].age_seconds / 60));
  render("charts", CHARTS.map((each) => chart(each, history, minutes)));
}

/** A round number whose half is round too. */
function axisMaximum(peak) {
  const magnitude = 10 ** Math.floor(Math.log10(Math.max(1, peak)));
  return magnitude * [1, 2, 3, 4, 6, 8, 10].find((step) => step * magnitude >= peak);
}

function valueOf(point, name, unit) {
  if (point[name] === null) return [name === "sync_ms" && point.writes === 0 ? "idle" : "unknown", ""];
  return [`${point.partial.includes(name) ? "≥ " : ""}${compact(point[name])}`, ` ${unit}`];
}

function chart({ name, title, unit }, history, minutes) {
  const maximum = axisMaximum(Math.max(...history.map((point) => point[name] ?? 0)));
  const x = (point) => 100 - (100 * point.age_seconds) / (minutes * 60);
  const y = (point) => 100 - (100 * point[name]) / maximum;
  const runs = [[]];
  for (const point of history) {
    if (point[name] === null) runs.push([]);
    else runs.at(-1).push(point);
  }
  const curve = (run) => {
    const line = `M${run.map((point) => `${x(point)},${y(point)}`).join("L")}h0`;
    return [svg("path", { class: "area", d: `${line}V100H${x(run[0])}z` }), svg("path", { class: "line", d: line })];
  };
  const tooltip = (point, previous) =>
    svg("rect", { x: x(previous), width: x(point) - x(previous), height: 100 },
      svg("title", {}, ...valueOf(point, name, unit), point.age_seconds > 0 && `, ${duration(point.age_seconds)} ago`));
  const labels = (axis, texts) =>
    html("div", { class: axis, "aria-hidden": true }, texts.map((text) => html("span", {}, text)));
  const [value, suffix] = valueOf(history.at(-1), name, unit);
  return html("div", { class: `card chart ${name}` },
    html("h2", {}, title),
    html("p", {}, value, html("small", {}, suffix)),
    labels("y-axis", [maximum, maximum / 2, 0].map(compact)),
    svg("svg", { viewBox: "0 0 100 100", preserveAspectRatio: "none", role: "img", "aria-label": `${title} over time` },
      svg("path", { class: "rules", d: "M0 0h100M0 50h100M0 100h100" }),
      svg("g", {}, runs.filter((run) => run.length).map(curve)),
      history.slice(1).map((point, index) => tooltip(point, history[index]))),
    labels("x-axis", [`−${minutes} min`, "latest"]));
}
