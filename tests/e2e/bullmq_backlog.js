// Keeps a backlog of BullMQ jobs while a worker takes some, and drains it when standard input ends.
// Arguments: the queue's name, the size of the backlog, and the nodes' ports. The last line is the result.

const { once } = require("node:events");
const { setTimeout: sleep } = require("node:timers/promises");
const { Queue, Worker } = require("bullmq");
const { Cluster } = require("ioredis");

const [name, backlog, ...ports] = process.argv.slice(2);
const connection = new Cluster(ports.map((port) => ({ host: "127.0.0.1", port: Number(port) })), {
  redisOptions: { maxRetriesPerRequest: null },
});
const queue = new Queue(name, { connection, defaultJobOptions: { removeOnComplete: true } });
const waiting = new Set(); // the numbers of the jobs that have not run
const logError = (error) => console.error(error.message);
let added = 0;
let isDraining = false;

async function retry(action) {
  for (;;) {
    try {
      return await action();
    } catch (error) {
      logError(error);
      await sleep(100);
    }
  }
}

// Adds jobs with fixed ids, so that a retry adds none twice.
async function add(count) {
  const numbers = Array.from({ length: count }, () => added++);
  for (const number of numbers) waiting.add(number);
  const jobs = numbers.map((number) => ({ name: "job", data: { number }, opts: { jobId: `job-${number}` } }));
  await retry(() => queue.addBulk(jobs));
}

async function runJob(job) {
  waiting.delete(job.data.number);
  if (isDraining) return;
  await add(1);
  await sleep(1000);
}

async function main() {
  for (const source of [connection, queue]) source.on("error", logError);
  while (added < Number(backlog)) await add(500);
  const worker = new Worker(name, runJob, { connection, concurrency: 100, maxStalledCount: 10 });
  worker.on("error", logError);
  console.log("ready");
  await once(process.stdin.resume(), "end");
  isDraining = true;
  while (await retry(() => queue.getJobCountByTypes("waiting", "active"))) await sleep(200);
  console.log(JSON.stringify({ lost: waiting.size, failed: await queue.getFailedCount() }));
  process.exit(0);
}

main();
