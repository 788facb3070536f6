// The read-only key browser. It uses the public API, so roles and prefixes apply as they do there.

import { Poller, getJson } from "./api.js";
import { ChangeFeed } from "./changes.js";
import { byId, empty, html, notice, onActivate, render, table } from "./dom.js";
import { byteLength, bytesAsQuery, bytesAsText, duration, indentedJson, size } from "./format.js";

const PAGE_KEYS = 50;
const PREVIEW_LENGTH_MAX = 120;
const BINARY_PREVIEW_BYTES_MAX = 8;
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
  const columns = { Key: "data", Value: "data", Size: "number", Revision: "number", TTL: "number" };
  render("key-list", table(columns, data.items.map((item) => [
    html("button", { class: "link", "data-item": bytesAsQuery(item, "key") }, bytesAsText(item, "key")),
    bytesAsText(item, "value", isBinary(item) ? BINARY_PREVIEW_BYTES_MAX : PREVIEW_LENGTH_MAX) ||
      html("em", { class: "note" }, "empty"),
    size(byteLength(item, "value")),
    item.revision,
    "ttl_seconds" in item ? duration(item.ttl_seconds) : html("span", { class: "note" }, "none"),
  ])));
}

const isBinary = (item) => !("value" in item) || item.value.slice(0, PREVIEW_LENGTH_MAX).includes("\0");

onActivate("key-list", (key) => {
  const item = list.data.items.find((each) => bytesAsQuery(each, "key") === key);
  const indented = item.value?.length <= VALUE_LENGTH_MAX && indentedJson(item.value);
  const shown = indented ? { value: indented } : item;
  render("value-title", bytesAsText(item, "key"));
  render("value",
    html("p", { class: "note padded" }, `Revision ${item.revision} · ${size(byteLength(item, "value"))} · `,
      indented && "JSON, indented for reading · ",
      html("a", { href: `../v1/kv/?key=${key}`, download: "value" }, "Download the current value")),
    html("pre", { class: "data padded" }, bytesAsText(shown, "value", indented ? Infinity : VALUE_LENGTH_MAX, { multiline: true })));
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
