// The read-only key browser. It uses the public API, so roles and prefixes apply as they do there.

import { Poller, getJson } from "./api.js";
import { ChangeFeed } from "./changes.js";
import { byId, empty, html, notice, onActivate, render, table } from "./dom.js";
import { bytesAsQuery, bytesAsText, duration } from "./format.js";

const PAGE_KEYS = 50;
const PREVIEW_LENGTH_MAX = 120;
const VALUE_LENGTH_MAX = 65536;
let prefix, cursors, list, feed;

/** Shows the keys under a percent-encoded prefix. Returns a function that stops all requests. */
export function openKeys(newPrefix) {
  if (newPrefix !== prefix) {
    prefix = newPrefix;
    cursors = [];
    feed = new ChangeFeed(prefix);
  }
  openPage();
  feed.open(() => list.refresh());
  const timer = setInterval(renderList, 1000);
  return () => {
    clearInterval(timer);
    feed.close();
    list.stop();
  };
}

function openPage() {
  const url = `../v1/kv?prefix=${prefix}&limit=${PAGE_KEYS}&timeout=3${cursors.length ? `&cursor=${cursors.at(-1)}` : ""}`;
  list?.stop();
  // It polls as well, because a watch does not report a renewed TTL.
  list = new Poller({ load: () => load(url), pauseSeconds: () => 5, staleSeconds: () => 12, onUpdate: renderList });
  renderList();
}

async function load(url) {
  try {
    return await getJson(url);
  } catch (error) {
    if (error.status !== 503) throw error;
    return { ...(await getJson(`${url}&policy=stale`)), staleReason: error.message };
  }
}

function renderList() {
  const { data } = list;
  byId("keys-previous").ariaDisabled = !cursors.length;
  byId("keys-next").ariaDisabled = !data?.cursor;
  render("key-page", `Page ${cursors.length + 1}`);
  render("key-notice", list.warning, data?.staleReason &&
    notice(html("strong", {}, "These values are of unknown age. "), `A current read failed: ${data.staleReason}.`));
  if (!data) return render("key-list", !list.error && empty("Loading…"));
  if (!data.items.length) return render("key-list", empty(prefix ? "No keys have this prefix." : "There are no keys."));
  render("key-list", table({ Key: "data", Value: "data", Revision: "number", TTL: "number" }, data.items.map((item) => [
    html("button", { class: "link", "data-item": bytesAsQuery(item, "key") }, bytesAsText(item, "key")),
    bytesAsText(item, "value", PREVIEW_LENGTH_MAX) || html("em", { class: "note" }, "empty"),
    item.revision,
    "ttl_seconds" in item ? duration(item.ttl_seconds) : html("span", { class: "note" }, "none"),
  ])));
}

onActivate("key-list", (key) => {
  const item = list.data.items.find((each) => bytesAsQuery(each, "key") === key);
  render("value-title", bytesAsText(item, "key"));
  render("value",
    html("p", { class: "note padded" }, `Revision ${item.revision} · `,
      html("a", { href: `../v1/kv/?key=${key}`, download: "value" }, "Download the current value")),
    html("pre", { class: "data padded" }, bytesAsText(item, "value", VALUE_LENGTH_MAX, { multiline: true })));
  byId("value-dialog").showModal();
});
byId("keys-previous").addEventListener("click", () => {
  if (cursors.pop()) openPage();
});
byId("keys-next").addEventListener("click", () => {
  if (!list.data?.cursor) return;
  cursors.push(list.data.cursor);
  openPage();
});
