// The snapshots that hosts and learners are receiving. The card is hidden while there are none.

import { byId, html, render, table } from "./dom.js";
import { capitalize } from "./format.js";

export function renderCopies({ copies = [] }) {
  byId("copies-card").hidden = !copies.length;
  render("copies", table({ Receiver: "", Shards: "", Copied: "wide" }, copies.map((copy) => [
    capitalize(copy.receiver), capitalize(copy.shards), html("div", {}, capitalize(copy.progress), bar(copy)),
  ])));
}

const bar = ({ copied_bytes, total_bytes }) =>
  total_bytes != null && html("progress", { max: total_bytes, value: copied_bytes, "aria-label": "Copied share" });
