"""A check that a server has started."""

from typing import Any

import redis


def answers(client: Any) -> bool:
    try:
        return bool(client.ping())
    except redis.ConnectionError:
        return False
