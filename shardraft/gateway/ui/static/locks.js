// The locks that are held, with their holders.

import { Poller, getJson, withPollPause } from "./api.js";
import { percentEncode } from "./bytes.js";
import { empty, html, notice, render, table } from "./dom.js";
import { bytesAsText, count, duration } from "./format.js";

const POLL_SECONDS_MIN = 3;
const STALE_SECONDS_MIN = 10;
// With range partitioning, the gateway reads all keys with the prefix to find the locks among them.
const SEARCH_SECONDS_MAX = 600;
const COLUMNS = {
  Lock: "data", Holder: "data", Client: "data", "Fencing number": "number", "Expires in": "number", Waiting: "number",
};

/** Shows the locks under a prefix. Returns a function that stops all requests. */
export function openLocks({ prefix }) {
  const update = () =>
    render("lock-list", list.warning, list.data ? content(list.data) : !list.error && empty("Searching for locks…"));
  const closing = new AbortController();
  let lastList;
  const list = new Poller({
    load: async () => (lastList = withPollPause(await search(prefix, closing.signal), lastList, POLL_SECONDS_MIN)),
    pauseSeconds: (data) => data.pauseSeconds,
    staleSeconds: (data) => Math.max(STALE_SECONDS_MIN, 2 * data.pauseSeconds),
    onUpdate: update,
  });
  const timer = setInterval(update, 1000);
  update();
  return () => {
    clearInterval(timer);
    list.stop();
    closing.abort(); // The gateway then ends its scan.
  };
}

async function search(prefix, closed) {
  const startedAt = Date.now();
  const signal = AbortSignal.any([closed, AbortSignal.timeout(SEARCH_SECONDS_MAX * 1000)]);
  const found = await getJson(`api/locks?prefix=${percentEncode(prefix)}`, signal).catch((error) => {
    if (closed.aborted || !signal.aborted) throw error;
    return { locks: [], is_complete: false }; // After an error, the poller would repeat this long search at once.
  });
  return { ...found, listSeconds: (Date.now() - startedAt) / 1000 };
}

const content = ({ locks, is_complete, pauseSeconds }) => [
  !is_complete && notice("This list may be incomplete. Enter a longer prefix to narrow the search."),
  pauseSeconds > STALE_SECONDS_MIN &&
    notice(`This search is slow, so it is repeated only every ${duration(pauseSeconds)}. A longer prefix is faster.`),
  locks.length ? table(COLUMNS, locks.map(row)) : is_complete && empty("No locks found."),
];

const row = (lock) => [
  bytesAsText(lock, "name"),
  bytesAsText(lock, "holder") || html("em", { class: "note" }, "unnamed"),
  lock.client_name ?? html("em", { class: "note" }, "unknown"),
  lock.fencing,
  duration(lock.ttl_seconds),
  count(lock.waiting),
];
