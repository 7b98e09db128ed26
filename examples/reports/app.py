"""Reports that take a while: Celery workers write them, and the answer waits in Azimuth.

    azimuth up --plain
    celery -A app worker --beat                                 # further ones without --beat
    python -c 'import app; print(app.ask("report-7", 7).get())' # REDIS_URL says where Azimuth is

Celery knows no Redis Cluster, so the cluster is started with `--plain`. Azimuth keeps every task that it has
acknowledged. But a worker takes a task with BRPOP, so the task is gone if that reply gets lost. Therefore a
report stays in the hash `wanted` until it can be read, and `hand_out_again` finds what was left.
"""

import os

from celery import Celery
from celery.result import AsyncResult
from redis import Redis

url = os.environ.get("REDIS_URL", "redis://127.0.0.1:7001")
db = Redis.from_url(url, decode_responses=True)
app = Celery("reports", broker=url, backend=url)
app.conf.update(
    beat_schedule={"what was left": {"task": "hand_out_again", "schedule": 60.0}},
    result_expires=3600,
)


def ask(name: str, month: int) -> AsyncResult:
    """When this returns, the report will be written. It may be called again with the same name."""
    db.hset("wanted", name, month)
    return write.apply_async([month], task_id=name)


@app.task
def write(month: int) -> str:
    """It may run twice, so it must do no harm then."""
    return f"report of month {month}: {month * 1000} sold"


@app.task(name="hand_out_again", ignore_result=True)
def hand_out_again() -> None:
    for name, month in db.hgetall("wanted").items():
        if app.AsyncResult(name).ready():
            db.hdel("wanted", name)
        else:
            write.apply_async([int(month)], task_id=name)
