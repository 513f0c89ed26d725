import { setTimeout as sleep } from "node:timers/promises";

const nodes = ["http://127.0.0.1:8081", "http://127.0.0.1:8082", "http://127.0.0.1:8083"];
const names = { region_id: "lab", service_id: "orders", instance_id: "orders-1" };
const instance = { ...names, url: "http://10.0.0.7:8080/", lease_ttl_ms: 20_000 };
const headers = { "content-type": "application/json" };
const stop = new AbortController();
process.once("SIGTERM", () => stop.abort());

async function send(operation: string): Promise<any> {
  const body = JSON.stringify(operation === "register" ? { instances: [instance] } : { instance_keys: [names] });
  const request = { method: "POST", headers, body, signal: AbortSignal.timeout(3_000) };
  return (await fetch(`${nodes[0]}/api/registry/${operation}`, request)).json();
}

for (let next = "register"; !stop.signal.aborted; ) {
  const response = await send(next).catch((error) => String(error.cause ?? error));
  const status = response.response_status?.status;
  if (status !== "success") {
    console.error(next, JSON.stringify(response));
    nodes.push(nodes.shift()!);
  }
  next = { success: "heartbeat", partial_fail: "register" }[status as string] ?? next;
  const pause = status === "success" ? instance.lease_ttl_ms / 3 : 1_000;
  await sleep(pause, null, { signal: stop.signal }).catch(() => {});
}
// Try the nodes in turn, for long enough to outlast an election.
for (const end = Date.now() + 15_000; Date.now() < end; await sleep(200)) {
  const response = await send("unregister").catch(() => ({}));
  if (["success", "partial_fail"].includes(response.response_status?.status)) break;
  nodes.push(nodes.shift()!);
}
await sleep(3_000); // callers learn that the instance is gone; stop its server after this
