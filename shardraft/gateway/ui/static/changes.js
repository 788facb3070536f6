// The latest changes under a prefix, from a watch.

import { parse, resolve } from "./api.js";
import { badge, byId, empty, html, notice, render } from "./dom.js";
import { bytesAsText, duration } from "./format.js";

const CHANGES_SHOWN = 50;
const RECONNECT_MS = 3000;
const SILENCE_MS = 60_000; // An idle watch has a heartbeat every 25 s.
// Above these rates the feed pauses, so that an open page cannot pull a whole bulk load through the gateway.
const CHANGES_PER_SECOND_MAX = 1000;
const BYTES_PER_SECOND_MAX = 8 << 20;

export class ChangeFeed {
  #url;
  #source;
  #timer;
  #changes = [];
  #thisSecond = { changes: 0, bytes: 0 };
  #interruption = null;
  #isPaused = false;
  #isReady = false;
  #connectedAt;
  #receivedAt;
  #token = null;

  constructor(prefix) {
    this.#url = resolve(`../v1/watch?prefix=${prefix}&heartbeat=event&whole=false`);
  }

  /** Calls `onChange` at most once a second. After `close`, it continues where it stopped. */
  open(onChange) {
    this.#timer = setInterval(() => {
      if (this.#thisSecond.changes) onChange();
      this.#thisSecond = { changes: 0, bytes: 0 };
      const isClosed = this.#source.readyState === EventSource.CLOSED;
      if (!isClosed && Date.now() - this.#receivedAt > SILENCE_MS) this.#interrupt("The watch is not connected", false);
      if (isClosed && !this.#isPaused && Date.now() - this.#connectedAt > RECONNECT_MS) this.#connect();
      this.#render();
    }, 1000);
    byId("pause").onclick = () => (this.#isPaused ? this.#connect() : this.#interrupt("Paused", true));
    if (!this.#isPaused) this.#connect();
  }

  close() {
    clearInterval(this.#timer);
    this.#source.close();
  }

  #connect() {
    this.#isPaused = false;
    this.#connectedAt = this.#receivedAt = Date.now();
    this.#source = new EventSource(this.#token ? `${this.#url}&token=${this.#token}` : this.#url);
    this.#source.addEventListener("ready", ({ lastEventId }) => {
      this.#token = lastEventId;
      if (this.#interruption) this.#add(badge("unknown", "Gap"), "Changes before this point may be missing.");
      this.#interruption = null;
      this.#isReady = true;
      this.#render();
    });
    this.#source.addEventListener("error", ({ data }) =>
      this.#interrupt(data ? `The watch failed: ${parse(data).detail}` : "The watch is not connected", false));
    this.#source.addEventListener("heartbeat", () => (this.#receivedAt = Date.now()));
    for (const kind of ["put", "delete"]) this.#source.addEventListener(kind, (event) => this.#receive(event));
    this.#render();
  }

  #interrupt(reason, isPaused) {
    this.#source.close();
    this.#token = null; // It may be the cause of the error, or lead back into the same burst.
    this.#isPaused = isPaused;
    this.#interruption = { reason, since: this.#interruption?.since ?? Date.now() };
    this.#render();
  }

  #receive({ type, data, lastEventId }) {
    this.#token = lastEventId;
    this.#receivedAt = Date.now();
    const change = parse(data);
    this.#add(type === "put" ? badge("moving", "Put") : badge("unavailable", "Delete"),
      html("strong", { class: "data" }, bytesAsText(change, "key")),
      type === "put" && html("span", { class: "data" }, bytesAsText(change, "value", 80)),
      html("small", {}, `${new Date().toLocaleTimeString()} · revision ${change.revision}`));
    this.#thisSecond.changes += 1;
    this.#thisSecond.bytes += data.length;
    if (this.#thisSecond.changes > CHANGES_PER_SECOND_MAX || this.#thisSecond.bytes > BYTES_PER_SECOND_MAX) {
      this.#interrupt("Paused, because there are too many changes to show. Enter a longer prefix", true);
    }
  }

  #add(kind, ...lines) {
    this.#changes = [html("li", {}, kind, html("div", {}, lines)), ...this.#changes].slice(0, CHANGES_SHOWN);
  }

  #render() {
    const { reason, since } = this.#interruption ?? {};
    render("pause", this.#isPaused ? "Resume" : "Pause");
    render("changes",
      reason && notice(`${reason}. Not updated for ${duration(Math.max(1, (Date.now() - since) / 1000))}.`),
      this.#changes.length
        ? html("ul", { class: "feed" }, this.#changes.map((change) => change.cloneNode(true)))
        : !reason && empty(this.#isReady ? "Watching for changes." : "Connecting…"));
  }
}
