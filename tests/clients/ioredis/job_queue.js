// ioredis clients with default settings that count and work a queue until standard input ends; see ../job_queue.py.
"use strict";

const fs = require("node:fs");
const readline = require("node:readline");
const Redis = require("ioredis");

const [url, authority, name, count] = process.argv.slice(2);
const result = { sent: {}, received: {}, errors: [] };
const pause = (ms) => new Promise((resolve) => setTimeout(resolve, ms));
let stop = false;
let pauseMs = 1;

function connect() {
  const client = new Redis(url, { tls: { ca: fs.readFileSync(authority) } });
  client.on("error", (error) => result.errors.push(String(error)));
  client.on("reconnecting", () => result.errors.push("the connection was closed"));
  return client;
}

async function produce(client, key) {
  for (result.sent[key] = 0; !stop; result.sent[key]++) {
    const [count] = await Promise.all([
      client.incr(`count:${key}`),
      client.lpush(`jobs:${key}`, result.sent[key]),
      writeBatch(client, [0, 1, 2, 3].map((number) => `batch${number}:${key}`), String(result.sent[key])),
    ]);
    if (count !== result.sent[key] + 1) throw new Error(`${key}: INCR number ${result.sent[key] + 1} returned ${count}`);
    await pause(pauseMs);
  }
  await client.lpush(`jobs:${key}`, "end");
}

async function writeBatch(client, keys, value) {
  const pairs = keys.flatMap((key) => [key, value]);
  const replies = await Promise.all([
    client.mset(pairs),
    client.mget(keys),
    client.touch(keys),
    client.del(keys.slice(0, 2)),
    client.unlink(keys.slice(2)),
    client.exists(keys),
  ]);
  const expected = ["OK", keys.map(() => value), keys.length, 2, keys.length - 2, 0];
  const got = JSON.stringify(replies);
  if (got !== JSON.stringify(expected)) throw new Error(`${keys}: the batch with the value ${value} returned ${got}`);
}

async function consume(client, key) {
  result.received[key] = [];
  for (let job; (job = (await client.brpop(`jobs:${key}`, 2))?.[1]) !== "end"; ) {
    if (job !== undefined) result.received[key].push(Number(job));
    else if (stop && result.errors.length) return;
  }
}

async function run(work, key) {
  const client = connect();
  await work(client, key).catch((error) => result.errors.push(String(error)));
  client.disconnect();
}

const input = readline.createInterface({ input: process.stdin });
input.on("line", (line) => (pauseMs = 1000 * Number(line)));
input.on("close", () => (stop = true));
const keys = Array.from({ length: Number(count) }, (_, number) => `${name}${number}`);
Promise.all(keys.flatMap((key) => [run(produce, key), run(consume, key)])).then(() => console.log(JSON.stringify(result)));
