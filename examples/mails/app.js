// Welcome mails, sent by BullMQ workers: `POST /signups/NAME` is answered when the job is durable.
//
//     azimuth up
//     npm ci && node app.js      # REDIS_URL says where Azimuth is, PORT where this listens

const http = require("node:http");
const { Queue, Worker } = require("bullmq");
const { Cluster } = require("ioredis");

const url = new URL(process.env.REDIS_URL ?? "redis://127.0.0.1:7001");
const connection = new Cluster([{ host: url.hostname, port: Number(url.port) }], {
  redisOptions: {
    maxRetriesPerRequest: null,
    username: decodeURIComponent(url.username),
    password: decodeURIComponent(url.password),
  },
});
const QUEUE = "{mails}"; // the braces keep all keys of the queue in one slot

const queue = new Queue(QUEUE, {
  connection,
  defaultJobOptions: { attempts: 10, backoff: 500, removeOnComplete: { age: 3600 } },
});

// A job can run twice, so the mail has a name by which its receiver knows it.
async function send(job) {
  await connection.hset("outbox", job.id, `Welcome, ${job.data.name}!`);
}

// A job that was handed out in a reply that got lost is "stalled": it returns when its lock has expired.
const worker = new Worker(QUEUE, send, {
  connection,
  concurrency: 8,
  lockDuration: 5000,
  stalledInterval: 2000,
  maxStalledCount: 10,
});
for (const each of [connection, queue, worker]) each.on("error", (error) => console.error(error.message));

const server = http.createServer(async (request, response) => {
  const name = request.method === "POST" && request.url.match(/^\/signups\/([\w-]+)$/)?.[1];
  if (!name) return response.writeHead(404).end();
  try {
    await queue.add("welcome", { name }, { jobId: `welcome-${name}` }); // added once, however often it is sent
    response.writeHead(202).end();
  } catch (error) {
    response.writeHead(503).end(`${error.message}: try again\n`);
  }
});
server.listen(process.env.PORT ?? 8000, "127.0.0.1", () => console.log(`port ${server.address().port}`));
