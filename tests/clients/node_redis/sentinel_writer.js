// A stock node-redis Sentinel client that reads a list's length and appends a number, in a loop. It prints each
// acknowledged number, and errors on standard error. It exits when its standard input closes.
"use strict";

const { createSentinel } = require("redis");

const [addresses, key, options] = process.argv.slice(2).map((argument) => JSON.parse(argument));
const pause = (ms) => new Promise((resolve) => setTimeout(resolve, ms));
const report = (error) => console.error(String(error));

async function main() {
  process.stdin.resume();
  process.stdin.on("end", () => process.exit(0));
  const sentinelRootNodes = addresses.map(([host, port]) => ({ host, port }));
  const client = createSentinel({ name: "mymaster", sentinelRootNodes, ...options });
  client.on("error", report);
  await client.connect();
  for (let number = 0; ; number++) {
    await client
      .lLen(key)
      .then(() => client.rPush(key, String(number)))
      .then(() => console.log(number), report);
    await pause(50);
  }
}

main();
