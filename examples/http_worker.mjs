// A worker that keeps a copy of the keys under {config}/, and runs a job while it holds a lock. Start several: only one
// runs the job. It needs Node.js 18 or later, no packages, and gateways with access tokens (docs/http/access-tokens.md).
//
//   secret=$(shardraft tokens create worker --file tokens.json --grant read:{config}/ --grant write:jobs/)
//   SHARDRAFT_ACCESS_TOKEN=$secret node examples/http_worker.mjs https://kv1.example.org:7480 https://kv2.example.org:7480
//
// Name several gateways, or one load balancer. The worker keeps its copy and its lock when a gateway dies.
// If the gateways' certificates are from a private CA, name that CA's certificate in NODE_EXTRA_CA_CERTS.

import { randomUUID } from "node:crypto";
import { setTimeout as sleep } from "node:timers/promises";

const GATEWAYS = process.argv.length > 2 ? process.argv.slice(2) : ["http://127.0.0.1:7480"];
const AUTHORIZATION = { Authorization: `Bearer ${process.env.SHARDRAFT_ACCESS_TOKEN}` };
const PREFIX = "{config}/";
const LOCK = "jobs/report";
const TTL_SECONDS = 30;
const WAIT_SECONDS = 120;
const JOB_INTERVAL_MS = 2000;
const RETRY_MS = 1000;
/** Longer than a gateway's own timeout of 10 s, and short enough to renew the lock at another gateway in time. */
const RESPONSE_MS = 12_000;
/** An idle watch has a heartbeat every 25 s, so a longer silence means that its gateway is lost. */
const SILENCE_MS = 60_000;

/** The value of each key. It is always a complete copy, even while a new listing arrives. */
let configuration = new Map();
let gateway = GATEWAYS[0];

const errorOf = ({ detail, status }) => Object.assign(new Error(detail), { status });

async function request(method, path, query, options) {
  const url = `${gateway}/v1/${path}?${new URLSearchParams(query)}`;
  const response = await fetch(url, { method, headers: AUTHORIZATION, ...options });
  if (response.ok) return response;
  // A load balancer's own errors are not JSON.
  const problem = await response.json().catch(() => ({ detail: response.statusText, status: response.status }));
  throw errorOf(problem);
}

/** Repeats `attempt` at the next gateway until it returns, or fails with an error that no retry can fix. */
async function withRetries(subject, attempt) {
  for (;;) {
    const tried = gateway;
    try {
      return await attempt();
    } catch (error) {
      if (error.status < 500) throw error;
      console.error(`${subject} is interrupted: ${error.cause?.message ?? error.message}`);
    }
    gateway = GATEWAYS[(GATEWAYS.indexOf(tried) + 1) % GATEWAYS.length];
    await sleep(RETRY_MS);
  }
}

/** Sends a request that is safe to repeat (docs/http/http-retries.md), and returns its JSON response. */
function call(method, path, query, body) {
  return withRetries("the job", async () => {
    const signal = AbortSignal.timeout(RESPONSE_MS + 1000 * (query.wait ?? 0));
    return (await request(method, path, query, { body, signal })).json();
  });
}

/** Yields the fields of each complete event. The standard EventSource cannot send an Authorization header. */
async function* eventsOf(query) {
  const connection = new AbortController();
  const silence = setTimeout(() => connection.abort(new Error("the gateway is silent")), SILENCE_MS);
  try {
    const response = await request("GET", "watch", query, { signal: connection.signal });
    let rest = "";
    for await (const text of response.body.pipeThrough(new TextDecoderStream())) {
      silence.refresh();
      const events = (rest + text).split("\n\n");
      rest = events.pop();
      for (const event of events) yield Object.fromEntries(event.split("\n").map((line) => line.split(/: (.*)/)));
    }
  } finally {
    clearTimeout(silence);
  }
}

function followConfiguration(onListed) {
  let token; // The id of the last event, from which any gateway continues.
  let incoming; // The copy that events change. It replaces `configuration` at the end of its listing.
  return withRetries("the watch", async () => {
    for await (const { event, id, data } of eventsOf({ prefix: PREFIX, follow: true, ...(token && { token }) })) {
      const fields = JSON.parse(data ?? "{}");
      if (event === "error") throw errorOf(fields);
      if (event === "reset") incoming = new Map();
      if (event === "put") incoming.set(fields.key, fields.value);
      if (event === "delete") incoming.delete(fields.key);
      if (event === "listed") {
        configuration = incoming;
        onListed();
      }
      if (event === "put" || event === "delete") console.log(`${fields.key} = ${fields.value}`);
      token = id;
    }
    throw new Error("the gateway has ended the stream");
  });
}

async function runJob() {
  // The id names this one acquisition. With it, a repeated request gets the same place or fencing number.
  const acquisition = { id: randomUUID(), ttl: TTL_SECONDS, wait: WAIT_SECONDS, holder: `node-${process.pid}` };
  const { fencing } = await call("POST", `locks/${LOCK}`, acquisition);
  console.log(`took the lock with fencing number ${fencing}`);
  for (;;) {
    // The guard makes the write fail if this process has lost the lock, however long it was paused.
    await call("PUT", "kv/jobs/report/color", { lock: LOCK, fencing }, configuration.get("{config}/color") ?? "");
    await sleep(JOB_INTERVAL_MS);
    await call("PUT", `locks/${LOCK}`, { fencing, ttl: TTL_SECONDS });
    console.log("renewed the lock");
  }
}

/** Ends the worker after an error such as a revoked access token. Its lock then expires after the TTL. */
function exit(error) {
  console.error(error.message);
  process.exit(1);
}

await new Promise((onListed) => followConfiguration(onListed).catch(exit));
for (;;) {
  // 409 means that the wait has ended, or the lease is lost. The next acquisition has a new id.
  await runJob().catch((error) => (error.status === 409 ? console.error(error.message) : exit(error)));
}
