// The read-only key browser. It uses the public API, so roles and prefixes apply as they do there.

import { Poller, RELOAD_PAUSE_FACTOR, withPollPause } from "./api.js";
import { bytesOf, percentEncode } from "./bytes.js";
import { ChangeFeed } from "./changes.js";
import { byId, empty, html, onActivate, render, table } from "./dom.js";
import { breadcrumbs, folderLink, loadFolder, nameInFolder } from "./folders.js";
import { byteLength, bytesAsText, duration, size } from "./format.js";
import { getKeys, loadCurrentOrStale, staleNotice } from "./reads.js";
import { openValue } from "./value.js";

const PAGE_KEYS = 50;
const PREVIEW_LENGTH_MAX = 120;
const BINARY_PREVIEW_BYTES_MAX = 8;
const POLL_SECONDS_MIN = 5;
const STALE_SECONDS_MIN = 12;
let prefix, isSearch, cursors, list, feed;

/** Shows a folder, or for a search all keys with a prefix. Returns a function that stops all requests. */
export function openKeys(selection) {
  if (selection.prefix !== prefix) feed = new ChangeFeed(percentEncode(selection.prefix));
  if (selection.prefix !== prefix || selection.isSearch !== isSearch) cursors = [];
  cursors = history.state?.cursors ?? cursors;
  ({ prefix, isSearch } = selection);
  render("breadcrumbs", breadcrumbs(prefix, selection.readable, isSearch));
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
  // The browser's Back and Forward then return to this page of the list.
  history.replaceState({ ...history.state, cursors }, "");
  const loadPage = (isSearch ? loadSearch : loadFolder).bind(null, prefix, PAGE_KEYS, cursors.at(-1));
  let lastPage;
  list?.stop();
  // It polls as well, because a watch does not report a renewed TTL.
  list = new Poller({
    load: async () => (lastPage = withPollPause(await loadCurrentOrStale(loadPage), lastPage, POLL_SECONDS_MIN)),
    pauseSeconds: (page) => page.pauseSeconds,
    staleSeconds: (page) => Math.max(STALE_SECONDS_MIN, 2 * page.pauseSeconds),
    onUpdate: () => (isPastLastKey(list.data) && cursors.pop() ? openPage() : renderList()),
  });
  renderList();
}

const isPastLastKey = (page) => page?.items.length === 0 && !page.cursor;

const loadSearch = (searched, limit, cursor, options) =>
  getKeys(`../v1/kv?prefix=${percentEncode(searched)}&limit=${limit}&${options}${cursor ? `&cursor=${cursor}` : ""}`);

function renderList() {
  const { data } = list;
  byId("keys-previous").ariaDisabled = !cursors.length;
  byId("keys-next").ariaDisabled = !data?.cursor;
  render("key-page", `Page ${cursors.length + 1}`);
  render("key-notice", list.warning, staleNotice(data, "These values are of unknown age."));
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
  const button = html("button", { class: "link", "data-item": percentEncode(key) }, name);
  if (!("revision" in item)) return withoutValue(button, "not loaded: select the key");
  return [
    button,
    bytesAsText(item, "value", isBinary(item) ? BINARY_PREVIEW_BYTES_MAX : PREVIEW_LENGTH_MAX) ||
      html("em", { class: "note" }, "empty"),
    size(byteLength(item, "value")),
    item.revision,
    "ttl_seconds" in item ? duration(item.ttl_seconds) : html("span", { class: "note" }, "none"),
  ];
}

const isBinary = (item) => !("value" in item) || item.value.slice(0, PREVIEW_LENGTH_MAX).includes("\0");

onActivate("key-list", openValue);
byId("keys-previous").addEventListener("click", () => {
  if (cursors.pop()) openPage();
});
byId("keys-next").addEventListener("click", () => {
  if (!list.data?.cursor) return;
  cursors.push(list.data.cursor);
  openPage();
});
