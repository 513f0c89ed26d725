import { setTimeout as sleep } from "node:timers/promises";

const nodes = ["https://10.0.0.1:8443", "https://10.0.0.2:8443", "https://10.0.0.3:8443"];
const names = { region_id: "lab", service_id: "orders", instance_id: "orders-1" };
const instance = { ...names, url: "http://10.0.0.7:8080/", lease_ttl_ms: 20_000 };
const headers: Record<string, string> = {
  "content-type": "application/json",
  "x-artemis-http-errors": "true", // otherwise a failure is HTTP 200
};
if (process.env.ARTEMIS_TOKEN) headers.authorization = `Bearer ${process.env.ARTEMIS_TOKEN}`;
const stop = new AbortController();
process.once("SIGTERM", () => stop.abort());

// Returns the HTTP status, or 0 if the node does not respond.
async function send(operation: string): Promise<number> {
  const body = JSON.stringify(operation === "register" ? { instances: [instance] } : { instance_keys: [names] });
  const request = { method: "POST", headers, body, signal: AbortSignal.timeout(3_000) };
  try {
    const response = await fetch(`${nodes[0]}/api/registry/${operation}`, request);
    const text = await response.text();
    if (!response.ok) console.error(operation, text);
    return response.status;
  } catch (error: any) {
    console.error(operation, String(error.cause ?? error));
    return 0;
  }
}

for (let next = "register"; !stop.signal.aborted; ) {
  const status = await send(next);
  if (status === 200) next = "heartbeat";
  else if (status === 404 && next === "heartbeat") next = "register"; // the lease has expired
  else nodes.push(nodes.shift()!);
  const pause = status === 200 ? instance.lease_ttl_ms / 3 : 1_000;
  await sleep(pause, null, { signal: stop.signal }).catch(() => {});
}
// Try the nodes in turn, for long enough to outlast an election.
for (const end = Date.now() + 15_000; Date.now() < end; await sleep(200)) {
  if ((await send("unregister")) === 200) break;
  nodes.push(nodes.shift()!);
}
await sleep(5_000); // callers learn that the instance is gone; stop its server after this
