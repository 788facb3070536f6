// Reads of keys, which fall back to any replica during an outage.

import { getJson } from "./api.js";
import { html, notice } from "./dom.js";

/** A short timeout notices an outage soon. A request that is merely slow, such as a large folder, is repeated without. */
export function getKeys(path) {
  const url = `${path}&whole=false`; // The page must also show keys while a transaction is stuck.
  const retry = (error) => (error.code === "request_timeout" ? getJson(url) : Promise.reject(error));
  return getJson(`${url}&timeout=3`).catch(retry);
}

/** Calls `load` with the parameter of a read policy. The result has `staleReason` if only a stale read succeeded. */
export async function loadCurrentOrStale(load) {
  const startedAt = Date.now();
  let page;
  try {
    page = await load("policy=linearizable");
  } catch (error) {
    if (error.status !== 503) throw error;
    page = { ...(await load("policy=stale")), staleReason: error.message };
  }
  return { ...page, loadSeconds: (Date.now() - startedAt) / 1000 };
}

export const staleNotice = (page, headline) =>
  page?.staleReason && notice(html("strong", {}, `${headline} `), `A current read failed: ${page.staleReason}.`);
