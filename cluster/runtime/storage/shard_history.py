"""The files in which a node records, beside its log, how its shard has formed.

    DATA/formed          survives the loss of `wal/` and `snapshots/`. If this node took part in forming the
                         shard, the file holds a random number, its founder id
    DATA/founders.json   the founder ids of the other members
    DATA/loss-accepted   an operator has given up the shard's earlier data

If a shard forms again after an accepted loss, and an old disk returns, both logs may use the same terms and
indexes, and Raft would take them for equal. So a node refuses a member whose founder id has changed.
"""

import json
import os
import secrets
import threading
from collections.abc import Callable, Collection
from contextlib import suppress
from pathlib import Path

from azimuth.cluster.node.data_directory.files import BAD_NAME
from azimuth.cluster.node.data_directory.set_aside_log import has_set_aside_log
from azimuth.cluster.raft.bootstrap import ShardHistory
from azimuth.cluster.runtime.storage.data_directory import RealDataFiles
from azimuth.cluster.system.config import ClusterConfig
from azimuth.cluster.system.directory import save_atomically
from azimuth.cluster.system.markers import FORMED, mark_shared
from azimuth.cluster.types import Log, NodeId, ShardId

FOUNDERS_NAME = "founders.json"
ACCEPTED_NAME = "loss-accepted"


class HistoryFiles:
    """The marker files that record that a shard has been bootstrapped, and by which nodes.

    A node with an empty Raft log uses them to tell whether it has lost its log or is starting for the first
    time. Implements `HistoryStore`.
    """

    def __init__(
        self,
        config: ClusterConfig,
        shard: ShardId,
        data: Path,
        log: Log,
        run_blocking: Callable[[Callable[[], None]], object],
        *,
        has_log: bool,
    ) -> None:
        """Read the marker files that show whether the shard has been bootstrapped before.
        `run_blocking(function)` runs a function on another thread. `has_log` is False if the node has no
        usable Raft log."""
        self._files = RealDataFiles(data)
        self._own = data / FORMED
        self._accepted = data / ACCEPTED_NAME
        self._is_loss_accepted = os.path.exists(self._accepted)
        self._log = log
        self._run_blocking = run_blocking
        formed_before = any(map(os.path.exists, (self._own, self._accepted, data / BAD_NAME)))
        has_slots = bool(config.topology.shard(shard).slots)  # a shard that is added later has no seed
        self.history = ShardHistory(formed_before=formed_before, needs_seed=config.restored and has_slots)
        self._founder_id = _read_number(self._own)
        self._has_set_aside_log = has_set_aside_log(self._files)
        self._founders_path = data / FOUNDERS_NAME
        if not has_log:  # the shard may form again, with new ids
            self._founders_path.unlink(missing_ok=True)
        self._founders = _read_founders(self._founders_path)
        self._saving = threading.Lock()
        self._refused: set[NodeId] = set()

    @property
    def founder_id(self) -> int:
        return self._founder_id or 0

    def record_founder(self, member: NodeId, founder_id: int) -> None:
        if member not in self._founders:
            self._founders = {**self._founders, member: founder_id}
            self._run_blocking(self._save_founders)

    def _save_founders(self) -> None:
        with self._saving:
            try:
                save_atomically(self._founders_path, json.dumps(self._founders).encode())
            except OSError as error:
                self._log.warning("marker_not_written", path=str(self._founders_path), reason=error.strerror)

    def check_member(self, member: NodeId, founder_id: int) -> str:
        """Return an error message if the Raft log of `member` is unrelated to this node's log, else "".

        The logs are unrelated if the shard was bootstrapped twice. A member chooses a new random `founder_id`
        at each bootstrap, so this method compares the id with the one recorded earlier. An id of 0 means that
        the member has none, and is always accepted.
        """
        if founder_id in (0, self._founders.get(member, founder_id)):
            self._refused.discard(member)
            return ""
        self._refused.add(member)
        return f"the log of {member} is from another first start of the shard"

    def problems(self, members: Collection[NodeId]) -> list[str]:
        """Return a warning for `azimuth status` that lists the `members` whose connections this node refuses,
        or [].

        A member is refused if its Raft log comes from a separate bootstrap of the shard.
        """
        refused = ", ".join(sorted(self._refused.intersection(members)))
        if not refused:
            return []
        return [
            f"its log and that of {refused} are from different first starts: check which volumes are mounted"
        ]

    def record_formed(self, *, as_founder: bool) -> None:
        self._run_blocking(lambda: self._write(secrets.randbits(52) + 1 if as_founder else 0))

    def record_accepted_loss(self) -> None:
        mark_shared(self._accepted)
        self._is_loss_accepted = True

    def counters(self) -> dict[str, int]:
        """Return, as status counters, whether this node has a `wal.bad` and has accepted a loss."""
        # The operator may move the log away while the node runs, but only a start can create one.
        self._has_set_aside_log = self._has_set_aside_log and has_set_aside_log(self._files)
        return {
            "has_set_aside_log": int(self._has_set_aside_log),
            "loss_accepted": int(self._is_loss_accepted),
        }

    def _write(self, founder_id: int) -> None:
        try:
            if self._founder_id is None:
                save_atomically(self._own, b"%d\n" % founder_id)
                self._founder_id = founder_id
        except OSError as error:
            self._log.warning("marker_not_written", path=str(self._own), reason=error.strerror)


def _read_number(path: Path) -> int | None:
    try:
        return int(path.read_bytes())
    except OSError, ValueError:
        return None


def _read_founders(path: Path) -> dict[str, int]:
    with suppress(OSError, ValueError, TypeError):
        return dict(json.loads(path.read_bytes()))
    return {}
