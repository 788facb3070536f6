// A worker that keeps a copy of the keys under config/, and runs a job while it holds a lock. Start several: only one
// runs the job. It needs Node.js 18 or later, no packages, and a gateway with access tokens (docs/access-tokens.md).
//
//   secret=$(shardraft tokens create worker --file tokens.json --grant read:config/ --grant write:jobs/)
//   SHARDRAFT_ACCESS_TOKEN=$secret node examples/http_worker.mjs https://kv.example.org:7480
//
// If the gateway's certificate is from a private CA, name that CA's certificate in NODE_EXTRA_CA_CERTS.

import { setTimeout as sleep } from "node:timers/promises";

const GATEWAY = process.argv[2] ?? "http://127.0.0.1:7480";
const AUTHORIZATION = { Authorization: `Bearer ${process.env.SHARDRAFT_ACCESS_TOKEN}` };
const PREFIX = "config/";
const LOCK = "jobs/report";
const TTL_SECONDS = 6;
const RETRY_MS = 1000;

/** The latest item of each key. A deleted key has an item without a value. */
let configuration = new Map();

const errorOf = ({ detail, status, code }) => Object.assign(new Error(detail), { status, code });

async function call(method, path, query, body) {
  const url = `${GATEWAY}/v1/${path}?${new URLSearchParams(query)}`;
  const response = await fetch(url, { method, body, headers: AUTHORIZATION });
  if (!response.ok) throw errorOf(await response.json());
  return response;
}

/** Repeats `attempt` until it fails with an error that no retry can fix, such as a revoked access token. */
async function repeat(subject, attempt) {
  for (;;) {
    try {
      await attempt();
    } catch (error) {
      if (error.status < 500 && !["compacted", "lock_held", "lease_lost"].includes(error.code)) {
        console.error(error.message);
        process.exit(1);
      }
      console.error(`${subject} is interrupted: ${error.cause?.message ?? error.message}`);
    }
    await sleep(RETRY_MS);
  }
}

/** Yields the fields of each server-sent event. The standard EventSource cannot send an Authorization header. */
async function* eventsOf(response) {
  let rest = "";
  for await (const text of response.body.pipeThrough(new TextDecoderStream())) {
    const events = (rest + text).split("\n\n");
    rest = events.pop();
    for (const event of events) yield Object.fromEntries(event.split("\n").map((line) => line.split(/: (.*)/)));
  }
}

async function readConfiguration() {
  const items = new Map();
  let cursor;
  do {
    const page = await (await call("GET", "kv", { prefix: PREFIX, ...(cursor && { cursor }) })).json();
    for (const item of page.items) apply(items, item);
    cursor = page.cursor;
  } while (cursor);
  return items;
}

function apply(items, item) {
  // The watch starts before the list, so the list may already include this change.
  if (item.revision <= items.get(item.key)?.revision) return;
  items.set(item.key, item);
  console.log(`${item.key} = ${item.value}`);
}

function watchConfiguration(onRead) {
  let token; // The position from which the watch resumes, at any gateway.
  repeat("the watch", async () => {
    try {
      const response = await call("GET", "watch", { prefix: PREFIX, ...(token && { token }) });
      for await (const { event, id, data } of eventsOf(response)) {
        if (event === "error") throw errorOf(JSON.parse(data));
        if (event === "put" || event === "delete") apply(configuration, JSON.parse(data));
        if (event === "ready" && !token) {
          configuration = await readConfiguration();
          onRead();
        }
        token = id;
      }
    } catch (error) {
      if (error.code === "compacted") token = undefined;
      throw error;
    }
  });
}

async function runJob() {
  const lease = await call("POST", `locks/${LOCK}`, { ttl: TTL_SECONDS, wait: 120, holder: `node-${process.pid}` });
  const { fencing } = await lease.json();
  console.log(`took the lock with fencing number ${fencing}`);
  try {
    for (;;) {
      // The guard makes the write fail if this process has lost the lock, however long it was paused.
      const color = configuration.get("config/color")?.value ?? "";
      await (await call("PUT", "kv/jobs/report/color", { lock: LOCK, fencing }, color)).json();
      await sleep((TTL_SECONDS * 1000) / 3);
      await (await call("PUT", `locks/${LOCK}`, { fencing, ttl: TTL_SECONDS })).json();
      console.log("renewed the lock");
    }
  } finally {
    // If the release fails or the process is killed, the lock expires after its TTL.
    await call("DELETE", `locks/${LOCK}`, { fencing }).catch(() => {});
  }
}

await new Promise(watchConfiguration);
await repeat("the job", runJob);
