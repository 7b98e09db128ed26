"""A Celery application whose broker and result backend are a router; see test_subscribers.py.

python router_tasks.py worker URL     run tasks
python router_tasks.py client URL     send tasks and print their results, until the input ends
python router_tasks.py recovering-client URL
                                      the same, but poll for a result if the subscriber has had to reconnect
"""

import itertools
import select
import sys
from contextlib import suppress
from functools import partial
from unittest.mock import patch

from celery import Celery, uuid
from celery.result import AsyncResult
from redis.client import PubSub

PREFIX = "{a}"  # keeps all keys in one slot, which belongs to the second of two shards


def subscribe_and_wait(app: Celery, task_id: str) -> None:
    """Subscribe to a task's result, and wait for the confirmation.

    Celery does not wait by itself. But the guarantee for messages begins with the confirmation, and on an
    overloaded machine a whole task can overtake its SUBSCRIBE.
    """
    consumer, channel = app.backend.result_consumer, app.backend.get_key_for_task(task_id)
    with patch.object(PubSub, "handle_message", autospec=True, side_effect=PubSub.handle_message) as handle:
        consumer.consume_from(task_id)
        while not any(list(call.args[1][:2]) == [b"subscribe", channel] for call in handle.call_args_list):
            with suppress(TimeoutError):
                consumer.drain_events(timeout=1)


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
        task_id = uuid()
        subscribe_and_wait(app, task_id)
        first_socket = subscriber_socket(app)
        result = double.apply_async([number], task_id=task_id)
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
