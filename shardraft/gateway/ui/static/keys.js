// The read-only key browser. It uses the public API, so roles and prefixes apply as they do there.

import { Poller, getJson } from "./api.js";
import { bytesOf, percentEncode } from "./bytes.js";
import { ChangeFeed } from "./changes.js";
import { byId, empty, html, notice, onActivate, render, table } from "./dom.js";
import { breadcrumbs, folderLink, loadFolder, nameInFolder } from "./folders.js";
import { byteLength, bytesAsText, duration, indentedJson, size } from "./format.js";

const PAGE_KEYS = 50;
const PREVIEW_LENGTH_MAX = 120;
const BINARY_PREVIEW_BYTES_MAX = 8;
const VALUE_LENGTH_MAX = 65536;
// A folder can take many scans to list. So a page is reloaded only after a pause of this many times its load time.
const RELOAD_PAUSE_FACTOR = 10;
const POLL_SECONDS_MIN = 5;
const STALE_SECONDS_MIN = 12;
let prefix, isSearch, cursors, list, feed;

/** Shows a folder, or for a search all keys with a prefix. Returns a function that stops all requests. */
export function openKeys(selection) {
  if (selection.prefix !== prefix) feed = new ChangeFeed(percentEncode(selection.prefix));
  if (selection.prefix !== prefix || selection.isSearch !== isSearch) cursors = [];
  cursors = history.state?.cursors ?? cursors;
  ({ prefix, isSearch } = selection);
  render("breadcrumbs", breadcrumbs(prefix, selection.viewerPrefix, isSearch));
  openPage();
  let hasChanged = false;
  feed.open(() => (hasChanged = true));
  const timer = setInterval(() => {
    if (hasChanged && list.data && list.ageSeconds >= RELOAD_PAUSE_FACTOR * list.data.loadSeconds) {
      hasChanged = false;
      list.refresh();
    }
    renderList();
  }, 1000);
  return () => {
    clearInterval(timer);
    feed.close();
    list.stop();
  };
}

function openPage() {
  history.replaceState({ cursors }, ""); // The browser's Back and Forward then return to this page of the list.
  const loadPage = (isSearch ? loadSearch : loadFolder).bind(null, prefix, PAGE_KEYS, cursors.at(-1));
  let lastPage;
  list?.stop();
  // It polls as well, because a watch does not report a renewed TTL.
  list = new Poller({
    load: async () => (lastPage = withPollPause(await load(loadPage), lastPage)),
    pauseSeconds: (page) => page.pauseSeconds,
    staleSeconds: (page) => Math.max(STALE_SECONDS_MIN, 2 * page.pauseSeconds),
    onUpdate: renderList,
  });
  renderList();
}

/** Only two slow listings in a row lengthen the pause, because a single one may have waited for an election. */
function withPollPause(page, lastPage) {
  const listSeconds = Math.min(page.listSeconds ?? 0, lastPage?.listSeconds ?? 0);
  return { ...page, pauseSeconds: Math.max(POLL_SECONDS_MIN, RELOAD_PAUSE_FACTOR * listSeconds) };
}

const loadSearch = (searched, limit, cursor, options) =>
  getJson(`../v1/kv?prefix=${percentEncode(searched)}&limit=${limit}&${options}${cursor ? `&cursor=${cursor}` : ""}`);

async function load(loadPage) {
  const startedAt = Date.now();
  let page;
  try {
    page = await loadPage("timeout=3");
  } catch (error) {
    if (error.status !== 503) throw error;
    page = { ...(await loadPage("timeout=3&policy=stale")), staleReason: error.message };
  }
  return { ...page, loadSeconds: (Date.now() - startedAt) / 1000 };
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
  render("key-list", table(columns, data.items.map(cellsOf)));
}

function cellsOf(item) {
  const key = bytesOf(item, "key");
  const name = isSearch ? bytesAsText(item, "key") : nameInFolder(key, prefix);
  const withoutValue = (link, note) => [link, html("em", { class: "note" }, note), "", "", ""];
  if (item.isFolder) return withoutValue(folderLink(key, html("strong", {}, name)), "folder");
  if (!("revision" in item)) {
    const search = html("a", { href: `#/keys?prefix=${percentEncode(key)}`, "data-item": percentEncode(key) }, name);
    return withoutValue(search, "not loaded: select the key");
  }
  return [
    html("button", { class: "link", "data-item": percentEncode(key) }, name),
    bytesAsText(item, "value", isBinary(item) ? BINARY_PREVIEW_BYTES_MAX : PREVIEW_LENGTH_MAX) ||
      html("em", { class: "note" }, "empty"),
    size(byteLength(item, "value")),
    item.revision,
    "ttl_seconds" in item ? duration(item.ttl_seconds) : html("span", { class: "note" }, "none"),
  ];
}

const isBinary = (item) => !("value" in item) || item.value.slice(0, PREVIEW_LENGTH_MAX).includes("\0");

onActivate("key-list", (key) => {
  const item = list.data.items.find((each) => percentEncode(bytesOf(each, "key")) === key);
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
