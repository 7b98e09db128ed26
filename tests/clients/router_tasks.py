"""A Celery application whose broker and result backend are a router; see test_subscribers.py.

python router_tasks.py worker URL     run tasks
python router_tasks.py client URL     send tasks and print their results, until the input ends
python router_tasks.py recovering-client URL
                                      the same, but poll for a result if the subscriber has had to reconnect
"""

import itertools
import select
import sys
from functools import partial

from celery import Celery
from celery.result import AsyncResult

PREFIX = "{a}"  # keeps all keys in one slot, which belongs to the second of two shards


def subscriber_socket(app: Celery) -> object:
    """Return the socket on which the client receives results, or None if it has none."""
    pubsub = app.backend.result_consumer._pubsub
    return pubsub and pubsub.connection and pubsub.connection._sock


def poll_if_reconnected(result: AsyncResult, first_socket: object) -> None:
    """Read the result from its key if the subscriber's connection has been replaced.

    Celery reads the key before it subscribes again, so it misses a result that is published in between. That
    happens with a stock server too.
    """
    if subscriber_socket(result.app) is not first_socket:
        result.ready()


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
        first_socket = subscriber_socket(app)
        result = double.delay(number)
        if role == "recovering-client":  # `get` would call `on_interval` only once
            app.backend.add_pending_result(result)
            app.backend.wait_for_pending(
                result, on_interval=partial(poll_if_reconnected, result, first_socket)
            )
        print(result.get(), flush=True)  # waits for a message, and does not poll
        if select.select([sys.stdin], [], [], 0)[0]:
            return


if __name__ == "__main__":
    main(*sys.argv[1:])
