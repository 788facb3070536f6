// Throughput and latency over the last minutes. An unknown value is a gap in the line.

import { html, render, svg } from "./dom.js";
import { compact, duration } from "./format.js";

const milliseconds = (value) => (value < 1 ? String(Number(value.toPrecision(2))) : compact(value));
const rate = (name, title, unit) => ({ name, title, lines: [{ field: name, unit }], format: compact, isRate: true });
const latency = (name, title) => ({
  name,
  title,
  lines: [{ field: `${name}_median_ms`, unit: "ms median" }, { field: `${name}_p99_ms`, unit: "ms p99" }],
  format: milliseconds,
});
const CHARTS = [
  rate("writes", "Writes", "keys/s"),
  latency("write_latency", "Write latency"),
  rate("reads", "Reads", "requests/s"),
  latency("read_latency", "Read latency"),
  { name: "sync_ms", title: "Mean log sync time", lines: [{ field: "sync_ms", unit: "ms" }], format: milliseconds },
  rate("rejections", "Overloads and timeouts", "requests/s"),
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

/** The point's values as pairs of a figure and its unit. A partial zero says nothing about the rest of the cluster. */
function figuresOf(point, { name, lines, format, isRate }) {
  const [value, isPartial] = [point[lines[0].field], point.partial.includes(name)];
  const isIdle = point.idle.includes(name);
  if (isPartial && (isIdle || (isRate && value === 0))) return [["none", " where measured"]];
  if (value === null) return [[isIdle ? "idle" : "unknown", ""]];
  return lines.map(({ field, unit }) => [`${isPartial && isRate ? "≥ " : ""}${format(point[field])}`, ` ${unit}`]);
}

function chart(options, history, minutes) {
  const { name, title, lines } = options;
  const maximum = axisMaximum(Math.max(...history.map((point) => point[lines.at(-1).field] ?? 0)));
  const x = (point) => 100 - (100 * point.age_seconds) / (minutes * 60);
  const curves = ({ field }, index) => {
    const runs = [[]];
    for (const point of history) {
      if (point[field] === null) runs.push([]);
      else runs.at(-1).push(point);
    }
    return svg("g", { class: index > 0 && "tail" }, runs.filter((run) => run.length).map((run) => {
      const line = `M${run.map((point) => `${x(point)},${100 - (100 * point[field]) / maximum}`).join("L")}h0`;
      return [svg("path", { class: "area", d: `${line}V100H${x(run[0])}z` }), svg("path", { class: "line", d: line })];
    }));
  };
  const tooltip = (point, previous) =>
    svg("rect", { x: x(previous), width: x(point) - x(previous), height: 100 },
      svg("title", {}, figuresOf(point, options).map((figure) => figure.join("")).join(", "),
        point.age_seconds > 0 && `, ${duration(point.age_seconds)} ago`));
  const labels = (axis, texts) =>
    html("div", { class: axis, "aria-hidden": true }, texts.map((text) => html("span", {}, text)));
  const latest = history.at(-1);
  const isPartial = !options.isRate && latest.partial.includes(name) && latest[lines[0].field] !== null;
  return html("div", { class: `card chart ${name}` },
    html("h2", {}, title, isPartial && ", where measured"),
    html("p", {}, figuresOf(latest, options).map(([figure, unit], index) =>
      html("span", { class: index > 0 && "tail" }, figure, html("small", {}, unit)))),
    labels("y-axis", [maximum, maximum / 2, 0].map(compact)),
    svg("svg", { viewBox: "0 0 100 100", preserveAspectRatio: "none", role: "img", "aria-label": `${title} over time` },
      svg("path", { class: "rules", d: "M0 0h100M0 50h100M0 100h100" }),
      lines.map(curves),
      history.slice(1).map((point, index) => tooltip(point, history[index]))),
    labels("x-axis", [`−${minutes} min`, "latest"]));
}
