"""A Celery application whose broker and result backend are a router; see test_subscribers.py.

python router_tasks.py worker URL     run tasks
python router_tasks.py client URL     send tasks and print their results, until the input ends
"""

import itertools
import select
import sys

from celery import Celery

PREFIX = "{a}"  # keeps all keys in one slot, which belongs to the second of two shards


def main(role: str, url: str) -> None:
    app = Celery("router_tasks", broker=url, backend=url)
    app.conf.broker_transport_options = {"global_keyprefix": PREFIX}
    app.conf.result_backend_transport_options = {"global_keyprefix": PREFIX}

    @app.task(name="double")
    def double(number: int) -> int:
        return 2 * number

    if role == "worker":
        app.worker_main(["worker", "--pool=solo", "--without-mingle", "--without-gossip"])
        return
    for number in itertools.count():
        print(double.delay(number).get(), flush=True)  # waits for a message, and does not poll
        if select.select([sys.stdin], [], [], 0)[0]:
            return


if __name__ == "__main__":
    main(*sys.argv[1:])
