// Calls a gRPC target, with the arguments and output of tests/support/grpc_caller.py.
const { setTimeout: sleep } = require("node:timers/promises");
const grpc = require("@grpc/grpc-js");
require("@grpc/grpc-js-xds").register();

const [target, name, serviceConfig = "{}", ...bursts] = process.argv.slice(2);
const client = new grpc.Client(target, grpc.credentials.createInsecure(), { "grpc.service_config": serviceConfig });
const unchanged = (bytes) => bytes;

function start(method) {
  const metadata = new grpc.Metadata();
  metadata.set("caller", name);
  const options = { deadline: Date.now() + 60_000 };
  return new Promise((resolve) =>
    client.makeUnaryRequest(`/Orders/${method}`, unchanged, unchanged, Buffer.alloc(0), metadata, options, resolve),
  );
}

// Makes concurrent calls, and returns whether all have succeeded.
async function call(method, count) {
  const errors = (await Promise.all(Array.from({ length: count }, () => start(method)))).filter(Boolean);
  for (const error of errors) {
    console.log(`call failed: ${method} ${error.code} ${JSON.stringify(error.details)}`);
  }
  return errors.length === 0;
}

async function main() {
  for (const burst of bursts) {
    const [method, count] = burst.split("=");
    await call(method, Number(count));
  }
  for (const end = Date.now() + 900_000; bursts.length === 0 && Date.now() < end; ) {
    await sleep((await call("Count", 1)) ? 10 : 100);
  }
  process.exit(0);
}

main();
