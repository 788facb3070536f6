// The locks that are held, with their holders.

import { Poller, getJson } from "./api.js";
import { percentEncode } from "./bytes.js";
import { empty, html, notice, render, table } from "./dom.js";
import { bytesAsText, count, duration } from "./format.js";

const COLUMNS = {
  Lock: "data", Holder: "data", Client: "data", "Fencing number": "number", "Expires in": "number", Waiting: "number",
};

/** Shows the locks under a prefix. Returns a function that stops all requests. */
export function openLocks({ prefix }) {
  const update = () => render("lock-list", list.warning, list.data ? content(list.data) : !list.error && empty("Loading…"));
  const list = new Poller({
    load: () => getJson(`api/locks?prefix=${percentEncode(prefix)}`),
    pauseSeconds: () => 3,
    staleSeconds: () => 10,
    onUpdate: update,
  });
  const timer = setInterval(update, 1000);
  update();
  return () => {
    clearInterval(timer);
    list.stop();
  };
}

const content = ({ locks, is_complete }) => [
  !is_complete && notice("This list may be incomplete. Enter a longer prefix to narrow the search."),
  locks.length ? table(COLUMNS, locks.map(row)) : empty("No locks found."),
];

const row = (lock) => [
  bytesAsText(lock, "name"),
  bytesAsText(lock, "holder") || html("em", { class: "note" }, "unnamed"),
  lock.client_name ?? html("em", { class: "note" }, "unknown"),
  lock.fencing,
  duration(lock.ttl_seconds),
  count(lock.waiting),
];
