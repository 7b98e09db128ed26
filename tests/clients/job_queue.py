"""redis-py clients with default settings that count and work a queue until standard input ends, or
until the first error.

    python job_queue.py URL CA_FILE NAME COUNT

Each of COUNT producers increments its counter and pushes numbered jobs, which its consumer pops with BRPOP.
It also sets, reads and deletes keys of several slots in one pipeline, where a repeated DEL counts too few.
Each line of standard input sets the producers' pause between two jobs, in seconds.
The output is JSON: how many jobs each producer has sent, the jobs that each consumer has received, and all
errors.
"""

import io
import json
import sys
import threading
import time
from urllib.parse import urlsplit

import redis
from redis.retry import Retry

url, authority, name, count = sys.argv[1:]
given = urlsplit(url)
client = redis.Redis(
    given.hostname,
    given.port,
    username=given.username,
    password=given.password,
    ssl=True,
    ssl_ca_certs=authority,
)
stop = threading.Event()
pause_s = 0.001
sent: dict[str, int] = {}
received: dict[str, list[int]] = {}
errors: list[str] = []


def produce(key: str) -> None:
    sent[key] = 0
    while not stop.wait(pause_s):
        if (total := client.incr(f"count:{key}")) != sent[key] + 1:
            raise redis.DataError(f"{key}: INCR number {sent[key] + 1} returned {total}")
        client.lpush(f"jobs:{key}", sent[key])
        write_batch([f"batch{number}:{key}" for number in range(4)], b"%d" % sent[key])
        sent[key] += 1
    client.lpush(f"jobs:{key}", "end")


def write_batch(keys: list[str], value: bytes) -> None:
    pipeline = client.pipeline(transaction=False).mset(dict.fromkeys(keys, value)).mget(keys).touch(*keys)
    replies = pipeline.delete(*keys[:2]).unlink(*keys[2:]).exists(*keys).execute()
    if replies != [True, [value] * len(keys), len(keys), 2, len(keys) - 2, 0]:
        raise redis.DataError(f"{keys}: the batch with the value {value!r} returned {replies}")


def consume(key: str) -> None:
    received[key] = []
    while (job := client.brpop([f"jobs:{key}"], 2)) is None or job[1] != b"end":
        if job is not None:
            received[key].append(int(job[1]))
        elif stop.is_set() and errors:
            return


def run(work, key: str) -> None:
    try:
        work(key)
    except redis.RedisError as error:
        record_error(error)


def follow_input() -> None:
    global pause_s
    with io.FileIO(0) as lines:  # a daemon thread must not hold the lock of sys.stdin at the exit
        for line in lines:
            pause_s = float(line)
    stop.set()


def record_error(error: Exception) -> None:
    errors.append(f"{time.strftime('%H:%M:%S', time.gmtime())} {type(error).__name__}: {error}")
    stop.set()


def call_with_recorded_retries(retry, do, *args, **options):
    """Call `do` with redis-py's retries, and record the errors that they would hide."""

    def attempt():
        try:
            return do()
        except (redis.ConnectionError, redis.TimeoutError) as error:
            record_error(error)
            raise

    return call_with_retry(retry, attempt, *args, **options)


call_with_retry, Retry.call_with_retry = Retry.call_with_retry, call_with_recorded_retries


keys = [f"{name}{number}" for number in range(int(count))]
threads = [threading.Thread(target=run, args=(work, key)) for key in keys for work in (produce, consume)]
for thread in threads:
    thread.start()
threading.Thread(target=follow_input, daemon=True).start()
stop.wait()
for thread in threads:
    thread.join()
print(json.dumps({"sent": sent, "received": received, "errors": errors}))
