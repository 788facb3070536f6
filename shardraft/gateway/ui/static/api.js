// Requests to the gateway. All URLs are relative, so that the page works under any path.

import { html, notice } from "./dom.js";
import { capitalize, duration } from "./format.js";

const REQUEST_SECONDS_MAX = 60;
const RETRY_SECONDS = 2;
// A list can take many scans. So it is reloaded only after a pause of this many times its load time.
export const RELOAD_PAUSE_FACTOR = 10;

/** Revisions have 64 bits. One that does not fit a JavaScript number is kept as text. */
export const parse = (text) =>
  JSON.parse(text, (_, value, context) =>
    Number.isInteger(value) && !Number.isSafeInteger(value) ? context?.source ?? value : value);

/** Resolves a relative URL without the user name and password of the page's URL, which `fetch` refuses. */
export const resolve = (url) => new URL(url, location.origin + location.pathname);

export async function getBlob(url, signal = AbortSignal.timeout(REQUEST_SECONDS_MAX * 1000)) {
  let response, body;
  try {
    response = await fetch(resolve(url), { signal });
    body = await response.blob();
  } catch {
    throw new Error(signal.aborted ? "the gateway did not answer in time" : "the gateway is unreachable");
  }
  if (response.ok) return body;
  const problem = response.headers.get("content-type") === "application/problem+json" ? parse(await body.text()) : {};
  const message = problem.detail ?? `the request failed with HTTP status ${response.status}`;
  throw Object.assign(new Error(message), { status: response.status, code: problem.code });
}

export const getJson = async (url, signal) => parse(await (await getBlob(url, signal)).text());

/**
 * Adds to `list` the pause before its next poll, which grows with the `listSeconds` that listing it took.
 * Only two slow listings in a row lengthen the pause, because a single one may have waited for an election.
 */
export function withPollPause(list, lastList, secondsMin) {
  const listSeconds = Math.min(list.listSeconds ?? 0, lastList?.listSeconds ?? 0);
  return { ...list, pauseSeconds: Math.max(secondsMin, RELOAD_PAUSE_FACTOR * listSeconds) };
}

/** Calls `load` repeatedly, one call at a time. It keeps the last good result, and knows how old that is. */
export class Poller {
  data = null;
  error = null;
  #options;
  #loadedAt;
  #timer = null;
  #isStopped = false;

  /** `pauseSeconds` and `staleSeconds` are functions of the last result. */
  constructor(options) {
    this.#options = options;
    this.#poll();
  }

  async #poll() {
    this.#timer = null;
    try {
      this.data = await this.#options.load();
      this.error = null;
      this.#loadedAt = Date.now(); // Unlike performance.now(), this advances while a laptop sleeps.
    } catch (error) {
      this.error = error;
    }
    if (this.#isStopped) return;
    const seconds = this.error ? RETRY_SECONDS : this.#options.pauseSeconds(this.data);
    this.#timer = setTimeout(() => this.#poll(), seconds * 1000);
    this.#options.onUpdate();
  }

  refresh() {
    if (this.#timer === null || this.#isStopped) return;
    clearTimeout(this.#timer);
    this.#poll();
  }

  stop() {
    this.#isStopped = true;
    clearTimeout(this.#timer);
  }

  get ageSeconds() {
    return Math.max(0, Date.now() - this.#loadedAt) / 1000 + (this.data.age_seconds ?? 0);
  }

  get isStale() {
    return Boolean(this.error || (this.data && this.ageSeconds > this.#options.staleSeconds(this.data)));
  }

  /** Says why the data has stopped updating and how old it is; null while it is current. */
  get warning() {
    if (!this.isStale) return null;
    const headline = this.data ? `Last updated ${duration(this.ageSeconds)} ago. ` : "No data. ";
    return notice(html("strong", {}, headline), capitalize(this.error?.message ?? "waiting for the gateway"), ".");
  }
}
