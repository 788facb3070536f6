// Uses a gateway through fetch and EventSource, in Node.js or a browser. Returns what it saw, for the test to compare.
export async function scenario(origin) {
  const seen = [];
  const key = `${origin}/v1/kv/javascript/key`;
  const events = new EventSource(`${origin}/v1/watch?prefix=javascript/`);
  const next = (name) =>
    new Promise((resolve, reject) => {
      events.addEventListener(name, (event) => resolve(JSON.parse(event.data)), { once: true });
      events.onerror = () => reject(new Error("the watch failed"));
    });
  await next("ready");

  const large = "grün".repeat(100_000);
  const change = next("put");
  const etag = (await fetch(key, { method: "PUT", body: large })).headers.get("etag");
  seen.push((await change).value === large);
  const reads = Array.from({ length: 20 }, async () => (await (await fetch(key)).text()) === large);
  seen.push((await Promise.all(reads)).every(Boolean));
  seen.push((await fetch(key, { method: "HEAD" })).headers.get("content-length"));
  seen.push((await fetch(key, { headers: { "If-None-Match": etag } })).status);

  // The gateway answers this request before it has read the body.
  const refused = await fetch(`${key}?unknown=1`, { method: "PUT", body: large });
  seen.push((await refused.json()).code);

  const deletion = next("delete");
  await fetch(key, { method: "DELETE" });
  seen.push((await deletion).key, (await fetch(key)).status);
  events.close();
  return seen;
}
