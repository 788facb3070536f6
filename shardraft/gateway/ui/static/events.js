// The latest elections, splits, moves and restarts, newest first.

import { badge, empty, html, render } from "./dom.js";
import { capitalize, duration, sentence } from "./format.js";

const TONES = {
  start: "healthy",
  restart: "degraded",
  disconnect: "unavailable",
  election: "leader",
  split: "moving",
  move: "moving",
  disk: "degraded",
  throttling: "degraded",
  fault: "unavailable",
  recovery: "degraded",
};

export function renderEvents({ events }) {
  render("events",
    events.length ? html("ul", { class: "feed" }, events.map(event)) : empty("Unknown until a host answers."));
}

const event = ({ kind, text, age_seconds }) =>
  html("li", {},
    badge(TONES[kind] ?? "unknown", capitalize(kind)),
    html("p", {}, sentence(text)),
    html("small", { title: new Date(Date.now() - 1000 * age_seconds).toLocaleString() },
      `${duration(Math.max(1, age_seconds))} ago`));
