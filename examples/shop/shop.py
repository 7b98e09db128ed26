"""A shop whose orders survive the loss of an availability zone.

Orders and stock of an article are changed together, in one transaction, so they share a hash tag and with it
a slot. An order has a name that the caller chose, and the name is written with it. So an order whose outcome
is unknown can be placed again: it counts once.
"""

import time

from redis.cluster import RedisCluster
from redis.exceptions import RedisClusterException, RedisError, WatchError

RETRY_FOR_S = 60.0
RETRY_PAUSE_S = 0.05


class SoldOutError(Exception):
    """There is not enough left."""


class Shop:
    def __init__(self, db: RedisCluster) -> None:
        self.db = db

    def stock_up(self, article: str, pieces: int) -> None:
        self.db.set(f"{{{article}}}:stock", pieces)

    def stock(self, article: str) -> int:
        return int(self.db.get(f"{{{article}}}:stock") or 0)

    def orders(self, article: str) -> dict[str, int]:
        """Pieces of every order that was placed, by its name."""
        return {order: int(pieces) for order, pieces in self.db.hgetall(f"{{{article}}}:orders").items()}

    def place(self, order: str, article: str, pieces: int) -> None:
        """Returns when the order is in the books for good. Raises SoldOutError, or RedisError after a minute
        without an answer: then it may be in the books or not, and may be placed again."""
        deadline = time.monotonic() + RETRY_FOR_S
        while True:
            try:
                return self._place_once(order, article, pieces)
            except WatchError:
                continue  # somebody else was faster: look again
            except RedisError, RedisClusterException:
                # Refused, or in doubt: INDOUBT, a lost connection, a timeout. It does not matter which: the
                # next look finds the order if it was placed, and an attempt that is still on its way to a
                # primary fails there, because the keys it watches have changed.
                if time.monotonic() > deadline:
                    raise
            time.sleep(RETRY_PAUSE_S)
            self._learn_slots()

    def _place_once(self, order: str, article: str, pieces: int) -> None:
        stock, orders = f"{{{article}}}:stock", f"{{{article}}}:orders"
        with self.db.pipeline(transaction=True) as transaction:
            transaction.watch(stock, orders)
            if transaction.hexists(orders, order):
                return  # an earlier attempt had taken effect
            left = int(transaction.get(stock) or 0)
            if left < pieces:
                raise SoldOutError(article)
            transaction.multi()
            transaction.hset(orders, order, str(pieces))
            transaction.decrby(stock, pieces)
            transaction.execute()

    def _learn_slots(self) -> None:
        """Ask who serves what now; redis-py does that by itself for single commands, not for transactions."""
        try:
            self.db.nodes_manager.initialize()
        except RedisError, RedisClusterException:
            pass  # the next attempt asks again
