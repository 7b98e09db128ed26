"""Loads scripts from the node's cache (front/commands/script_cache.py) into its engine, when a client first
refers to them.

The command waits until the engine has the script. Loading on demand keeps a failover fast, and leaves the
eviction of EVAL's scripts to the engine. A SCRIPT FLUSH that ran on another member reaches the engine in the
same way: before the next command about scripts.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from azimuth.cluster.access.engine_users import EngineUsers, OnReply
from azimuth.cluster.front.commands.script_cache import EVALUATED_MAX, LOADED_MAX, ScriptCache
from azimuth.cluster.front.commands.scripts import Scripts
from azimuth.cluster.front.session.state_commands import is_transient

BATCH_SCRIPTS_MAX: Final = 32  # editing a script takes time on the event loop
_CHECKED_MAX: Final = 2 * (LOADED_MAX + EVALUATED_MAX)
_MISSING: Final = b"*1\r\n:0\r\n"


class ScriptLoader:
    def __init__(
        self,
        cache: ScriptCache,
        scripts: Scripts,
        engine: EngineUsers,
        call_soon: Callable[[Callable[[], None]], None],
    ) -> None:
        self.cache = cache
        self._scripts = scripts
        self._engine = engine
        self._call_soon = call_soon
        # Client's digest -> engine's digest, for scripts that the engine has
        self._checked: dict[bytes, bytes] = {}
        self._flushed = 0  # the timestamp of the last flush that the engine has executed
        self._requests = 0  # unanswered requests of the current batch
        self._error = b""  # a transient error in the current batch
        self._waiters: list[OnReply] = []

    def forget(self) -> None:
        """Forget which scripts the engine is known to have, because it may have lost them. They are checked
        again on their next use."""
        self._checked.clear()

    def is_ready(self, digests: Sequence[bytes]) -> bool:
        """Return whether the engine is ready to run a command that uses these script digests.

        The engine must have executed the shard's latest SCRIPT FLUSH, and must have loaded the scripts. A
        script that the node has not cached is ignored, because the node could not load it anyway.
        """
        return self._flushed == self.cache.flushed and not any(map(self._is_unchecked, digests))

    def load(self, digests: Sequence[bytes], on_done: OnReply) -> None:
        """Load one batch of the Lua scripts with these digests from the node's cache into the engine.

        If the engine has missed a SCRIPT FLUSH, this call sends the flush instead of any scripts. `on_done`
        later receives b"" on success, or a retryable error. The caller must repeat the call until `is_ready`
        returns True.
        """
        self._waiters.append(on_done)
        if self._requests:
            return
        if self._flushed != self.cache.flushed:
            self._checked.clear()
            self._send([b"SCRIPT", b"FLUSH"], partial(self._on_flushed, self.cache.flushed))
            return
        if len(self._checked) > _CHECKED_MAX:
            self._checked.clear()
        for digest in list(filter(self._is_unchecked, dict.fromkeys(digests)))[:BATCH_SCRIPTS_MAX]:
            script = self.cache.find(digest)
            assert script is not None
            text, known_as = self._scripts.edit_for_engine(script.text, is_loaded=script.is_loaded)
            self._send([b"SCRIPT", b"EXISTS", known_as], partial(self._on_exists, digest, known_as, text))
        assert self._requests, "`is_ready` was false"

    def _is_unchecked(self, digest: bytes) -> bool:
        is_cached = self.cache.find(digest) is not None
        return is_cached and self._checked.get(digest) != self._scripts.engine_digest(digest)

    def _on_flushed(self, timestamp: int, reply: bytes) -> None:
        self._flushed = timestamp

    def _on_exists(self, digest: bytes, known_as: bytes, text: bytes, reply: bytes) -> None:
        if reply == _MISSING:
            self._send([b"SCRIPT", b"LOAD", text], partial(self._on_loaded, digest, known_as))
        else:
            self._checked[digest] = known_as

    def _on_loaded(self, digest: bytes, known_as: bytes, reply: bytes) -> None:
        """Record that SCRIPT LOAD was answered, so that the script is not loaded again. This holds even if
        the script did not compile; EVALSHA then gets NOSCRIPT."""
        self._checked[digest] = known_as

    def _send(self, words: list[bytes], on_reply: OnReply) -> None:
        """Send the engine one command of a batch that loads Lua scripts, and pass the reply to `on_reply`.
        After a retryable error, `on_reply` is not called; the callers of `load` receive the error when the
        batch ends."""

        def answered(reply: bytes) -> None:
            if is_transient(reply):
                self._error = reply
            else:
                on_reply(reply)
            self._requests -= 1
            if not self._requests:
                waiters, self._waiters = self._waiters, []
                for waiter in waiters:
                    self._call_soon(partial(waiter, self._error))
                self._error = b""

        self._requests += 1
        self._engine.request(words, answered)
