"""Writers that classify each outcome as acknowledged, failed or in doubt, and check the stored data."""

import threading
import time

from tests.e2e.raw import DEFINITE, Client, InDoubtError, NotSentError, code
from tests.support.running_cluster import RunningCluster
from tests.support.waiting import DEADLINE_S, wait_until


class Writer(threading.Thread):
    """A thread that alternates RPUSH of unique values with INCR and records every outcome."""

    def __init__(self, client: Client, name: str) -> None:
        super().__init__(daemon=True)
        self.client = client
        self.list, self.counter = f"list:{name}", f"counter:{name}"
        self.acked: list[str] = []
        self.doubtful: set[str] = set()
        self.incremented = self.maybe_incremented = 0
        self.stopping = threading.Event()
        self.sent = 0

    def run(self) -> None:
        while not self.stopping.is_set():
            self.sent += 1
            value = f"v{self.sent}"
            outcome = self._do(self.list, "RPUSH", self.list, value)
            if outcome is True:
                self.acked.append(value)
            elif outcome is None:
                self.doubtful.add(value)
            outcome = self._do(self.counter, "INCR", self.counter)
            self.incremented += outcome is True
            self.maybe_incremented += outcome is None
            time.sleep(0.005)  # leave CPU time for the nodes

    def _do(self, key: str, *args: str) -> bool | None:
        """Run a write. Return True if it was executed, False if it certainly was not, and None if it is in
        doubt."""
        try:
            reply = self.client.call(key, *args)
        except NotSentError:
            return False
        except InDoubtError:
            return None
        if isinstance(reply, int):
            return True
        return False if code(reply) in DEFINITE else None

    def finish(self) -> None:
        self.stopping.set()
        self.join(DEADLINE_S)
        assert not self.is_alive()

    def check(self, client: Client) -> None:
        """Assert that every acknowledged value is stored once and in order, that no failed or unsent value
        is, and that the counter is within its bounds."""
        stored = client.until_answered(self.list, "LRANGE", self.list, 0, -1)
        assert isinstance(stored, list)
        values = [value.decode() for value in stored]
        assert len(set(values)) == len(values), "a value was applied twice"
        missing = set(self.acked) - set(values)
        assert not missing, f"acknowledged and lost: {sorted(missing)}"
        assert set(values) <= set(self.acked) | self.doubtful, "a definite failure was applied"
        acked = [value for value in values if value in set(self.acked)]
        assert acked == self.acked, "acknowledged writes changed their order"
        final = client.until_answered(self.counter, "GET", self.counter)
        assert isinstance(final, bytes)
        assert self.incremented <= int(final) <= self.incremented + self.maybe_incremented


def writers(cluster: RunningCluster, count: int) -> list[Writer]:
    started = [Writer(cluster.raw_client(), str(number)) for number in range(count)]
    for writer in started:
        writer.start()
    return started


def more_acked(started: list[Writer], by: int = 20) -> None:
    """Wait until every writer has received `by` more acknowledgements, which shows that the cluster
    serves."""
    before = [len(writer.acked) for writer in started]
    wait_until(
        lambda: all(len(w.acked) >= had + by for w, had in zip(started, before, strict=True)),
        "writers go on",
    )
