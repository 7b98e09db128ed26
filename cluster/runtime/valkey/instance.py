"""One run of an engine process: the node's connections to it, and the commands sent on them.

    admin   unix socket, node to engine    control commands (REPLICAOF, ROLE, INFO, DEBUG DIGEST) and pings
    feed    TCP loopback, engine to node   the node acts as primary: committed effects go in
    tap     unix socket, node to engine    the node acts as replica: effects come out and enter the log
    lane    unix socket, node to engine    client traffic, on any number of connections

Every connection, timer and callback belongs to one instance. An instance that has ended emits no more events,
so events of a killed engine cannot surface. A reply on one connection may race with any event on another.
engine.py lists the rules, and process.py manages the process itself.
"""

import asyncio
import errno
import os
import re
import secrets
import socket
import sys
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextlib import closing, suppress
from enum import Enum
from itertools import chain
from pathlib import Path
from typing import Any, Final

import hiredis

from azimuth.cluster.engine.info import parse_info
from azimuth.cluster.engine.protocol import REJECTED, EngineEvents, Lane
from azimuth.cluster.errors import EngineError
from azimuth.cluster.front.commands.info import with_fields
from azimuth.cluster.front.commands.parameters import (
    AUTO,
    MAXMEMORY,
    PARAMETERS,
    POLICY,
    STREAM_NODE_BYTES,
    engine_value,
    safe_value,
)
from azimuth.cluster.front.protocol.lua import PLACE_SETTING
from azimuth.cluster.front.protocol.resp import encode_command
from azimuth.cluster.front.session.slow_log import OWN_CLIENT_NAME
from azimuth.cluster.rdb.engine_format import EngineFormat, probe_commands, probed_format
from azimuth.cluster.rdb.packed import ListpackForm
from azimuth.cluster.runtime.memory.engine import EngineMemory, decay_command
from azimuth.cluster.runtime.valkey import rdb_version, rejections
from azimuth.cluster.runtime.valkey.connections import Admin, Feed, LaneLink, Tap
from azimuth.cluster.runtime.valkey.module_digest import combined, digest_commands
from azimuth.cluster.runtime.valkey.negative_zero import normalize_as_on_load
from azimuth.cluster.runtime.valkey.pipe_load import load_through_pipe
from azimuth.cluster.runtime.valkey.process import DUMP_NAME, EngineProcess
from azimuth.cluster.runtime.valkey.rdb_transfer import receive_dump, send_snapshot, take_dump, writer_of
from azimuth.cluster.runtime.valkey.state import EngineState
from azimuth.cluster.search.queries.rescan import COMMANDS_TO_RESCAN
from azimuth.cluster.system.valkey.binary import EMPTY_RDB, command_line, version_in_info
from azimuth.cluster.system.valkey.modules import MODULE_SETTINGS, listed_modules, versions_of
from azimuth.cluster.types import Offset

OFFSET_RETRY_S = 0.002
LOADS_MAX = 3  # aborted loads after which a snapshot counts as unloadable
PRESSURE_CHECK_S = 0.1  # an engine that loads a snapshot grows by about 10 MB in this time
EXIT_GRACE_S = 1.0  # after losing a connection, wait this long for the exit code that explains it
PROMOTION_PAUSE_MS = 24 * 3600 * 1000  # the pause is ended explicitly, so this only has to be long enough


class State(Enum):
    BOOTING = "booting"
    REPLICA = "replica"
    PROMOTING = "promoting"
    PRIMARY = "primary"
    DETACHED = "detached"  # a primary that no client writes to, and that deletes nothing by itself
    OVER = "over"


class EngineInstance:
    """A Valkey process and the node's connections to it. A restart of the engine creates a new instance."""

    def __init__(self, engine: EngineState, on_over: Callable[[EngineInstance, str], None]) -> None:
        self._on_over = on_over
        self.engine = engine
        self.loop = engine.loop
        self.log = engine.log
        self.secret = secrets.token_hex(32).encode()
        self.state = State.BOOTING
        self.process = EngineProcess(engine.directory, self.loop)
        self._own_id: str | None = None  # the replication id the engine gave itself when last promoted
        self._answer_pending = False  # the engine is not yet known to have accepted the last PSYNC answer
        self._loading: str | None = None  # the snapshot that was last sent, until it is known to be loaded
        self._writer = ""  # the version of the engine that wrote it
        self._is_piping = False  # the engine has its offset, but not yet its data (pipe_load.py)
        self._swaps_data = False  # it keeps its old data until a full sync has been loaded
        self._was_fed = False
        self._loads_failed = 0  # consecutive aborted loads
        self._long_commands = 0  # unanswered commands that may take long
        self._worked_s = 0.0  # time that the engine has worked since its last reply
        self._used_s = 0.0  # the engine's CPU time at the last check
        self._version = ""
        self.shrinks_in_place = False  # its allocator never moves a block that it makes smaller
        self._stream_database = 0  # the database selected in the feed when the engine was detached
        self._offset_awaited = False
        self._module_lock = asyncio.Lock()
        self._promotions = 0  # distinguishes late replies to an earlier promotion
        self._admin: Admin | None = None
        self._memory: EngineMemory | None = None
        self._feed_server: asyncio.Server | None = None
        self._feed_port = 0
        self._feed_conns: set[Feed] = set()  # all are closed together, so the order does not matter
        self._feed: Feed | None = None
        self._tap: Tap | None = None
        self._tap_resuming = False
        self._lanes: dict[LaneLink, None] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self._silent_ticks = 0
        self._answered_before = 0
        self._busy_ticks = 0

    @property
    def events(self) -> EngineEvents:
        return self.engine.events

    # -- boot

    def start(self) -> None:
        self._spawn_task(self._boot())

    async def _boot(self) -> None:
        try:
            async with asyncio.timeout(self.engine.boot_timeout_s):
                self.process.prepare()
                await self._listen()
                self._spawn()
                await self._connect_admin()
                await self._introduce()
        except TimeoutError:
            self.fail(f"did not answer within {self.engine.boot_timeout_s:g} s of its start")
        except (OSError, EngineError) as error:
            self.fail(str(error))

    async def _listen(self) -> None:
        self._feed_server = await self.loop.create_server(self._accept_feed, "127.0.0.1", 0)
        self._feed_port = self._feed_server.sockets[0].getsockname()[1]

    def _accept_feed(self) -> Feed:
        feed = Feed(self)
        self._feed_conns.add(feed)
        return feed

    def _spawn(self) -> None:
        engine = self.engine
        argv = command_line(
            engine.binary,
            engine.directory,
            self.process.socket,
            engine.maxclients,
            engine.backlog,
            compares_snapshots=engine.crc32c_of is None,
            modules=engine.modules,
            loads_more_modules=len(engine.installed_modules) > len(engine.modules),
        )
        self.process.start(argv, engine.guard, engine.nice, self._on_exit)

    async def _connect_admin(self) -> None:
        """Connect to the new engine's unix socket for control commands. Retries until the socket exists,
        which takes about 10 ms."""
        admin = Admin(self._on_admin_lost)
        while True:
            try:
                await self.loop.create_unix_connection(lambda: admin, str(self.process.socket))
                break
            except FileNotFoundError, ConnectionRefusedError:
                await asyncio.sleep(0.004)
        admin.call(lambda reply: None, "CLIENT", "SETNAME", OWN_CLIENT_NAME)
        self._admin = admin

    async def _probe_format(self) -> EngineFormat:
        replies = list[object]()
        for words in probe_commands():
            try:
                replies.append(await self._ask(*words))
            except EngineError as error:
                replies.append(error)
        return probed_format(replies)

    async def _introduce(self) -> None:
        """Configure a newly started engine, and make it a replica of this node.

        The steps are, in order: check the engine's version, set its replication password and parameters, call
        the node's `on_booted` handler, and send REPLICAOF.
        """
        info = parse_info(await self._ask("INFO", "server", "memory"))
        version = version_in_info(info)
        self.engine.format = await self._probe_format()
        self.shrinks_in_place = info.get("mem_allocator") == "libc" and sys.platform == "linux"
        await self._ask("CONFIG", "SET", "masterauth", self.secret)
        if self.engine.has_modules:
            self._poll_rejections()
        elif not rejections.skips_rejected_writes():
            await self._ask("CONFIG", "SET", "propagation-error-behavior", "panic")
        if self.engine.keys is not None:
            with suppress(EngineError):  # a crash report shows the command, and Redis 7 lacks this option
                await self._ask("CONFIG", "SET", "hide-user-data-from-log", "yes")
        self._version = version.split()[-1]
        self.engine.splits_script_errors = await splits_script_errors(self.process.socket)
        await self._ask("SCRIPT", "FLUSH")
        await self._ask("CONFIG", "RESETSTAT")  # or INFO would show clients that script and its error
        await self._ask("SCRIPT", "DEBUG", "NO")  # a marker in the statistics, for rescan.lua
        try:  # Valkey 8.1 and later only
            # When it loads via a file, Valkey 9.1 notices the end of the transfer up to 1 s late, in its
            # cron.
            await self._ask("CONFIG", "SET", "repl-diskless-load", "flush-before-load")
        except EngineError:
            if self.engine.keys is not None:
                await self._ask("CONFIG", "SET", "repl-diskless-load", "swapdb")
                self._swaps_data = True
        with suppress(EngineError):  # Redis lacks it
            await self._ask("CONFIG", "SET", PLACE_SETTING, self.engine.place)
        for name in self.engine.parameters:
            value = self._setting(name)  # the value may have changed while the others were being set
            try:
                await self._ask("CONFIG", "SET", name, value)
                self._note_answer(name, value, "")
            except EngineError as error:
                self._note_answer(name, value, str(error))
        command_table = await sync_modules(self.engine, self._ask)  # last, because the modules may change
        if self.state is not State.BOOTING:
            return
        self._manage_memory(has_jemalloc=info.get("mem_allocator", "").startswith("jemalloc"))
        self.engine.run_id = info["run_id"]
        self.log.info(
            "engine_booted",
            version=version,
            pid=self.process.pid,
            splits_script_errors=self.engine.splits_script_errors,
        )
        self.state = State.REPLICA
        self.engine.trouble, self.engine.deaths_in_a_row = "", 0
        self._later(self.engine.ping_interval_s, self._tick)
        self.events.on_booted(version, command_table)
        if self.state is State.REPLICA:
            self._send("REPLICAOF", "127.0.0.1", self._feed_port)

    def load_modules(self) -> None:
        """Load the modules that were added since the boot. A booting engine loads them anyway."""

        async def load() -> None:
            async with self._module_lock:
                command_table = await sync_modules(self.engine, self._ask)
                self.log.info("modules_loaded", modules=sorted(self.engine.loaded_modules))
                self.engine.on_modules_loaded(command_table)

        if self.state not in (State.BOOTING, State.OVER):
            self._spawn_task(load())

    # -- memory

    def _manage_memory(self, *, has_jemalloc: bool) -> None:
        """Apply the node's memory limits to the engine.

        For a low-priority engine, such as the one that writes snapshots, also starts a watchdog. The watchdog
        kills that engine when memory runs short.
        """
        engine, pid = self.engine, self.process.pid
        assert self._admin is not None and pid is not None
        if engine.memory is not None:
            self._memory = EngineMemory(
                engine.memory,
                pid,
                lambda name: engine.parameters[name],
                self._call_unchecked,
                self.log,
                has_jemalloc=has_jemalloc,
            )
            self._memory.update()
            self._check_heap()
        if engine.nice:
            if has_jemalloc:  # see rule 7 in memory/engine.py
                self._call_unchecked(lambda reply: None, *decay_command(0))
            self._later(PRESSURE_CHECK_S, self._end_under_pressure)

    def _check_heap(self) -> None:
        assert self._memory is not None
        self._later(self._memory.check_heap(), self._check_heap)

    def resend_memory_limits(self) -> None:
        """Send the memory limits again, because a client's CONFIG SET may have replaced them."""
        if self._memory is not None and self.state is not State.OVER:
            self._memory.resend()

    def _end_under_pressure(self) -> None:
        """Kill this engine if the host or cgroup is nearly out of memory; otherwise schedule the next check.
        This keeps the OOM killer from killing another process or the whole container."""
        if shortage := self.process.memory_pressure():
            self.fail(shortage)
        else:
            self._later(PRESSURE_CHECK_S, self._end_under_pressure)

    # -- the admin connection

    def _ask(self, *words: bytes | str | int) -> Awaitable[object]:
        """Send a command to the engine and return a future for its reply. The future raises EngineError for
        an error reply. It has no timeout of its own, so await it only in a task that ends with this
        instance."""
        assert self._admin is not None
        future: asyncio.Future[object] = self.loop.create_future()

        def on_reply(reply: object) -> None:
            if future.done():
                return
            if isinstance(reply, hiredis.ReplyError):
                future.set_exception(EngineError(f"the engine refused {words[0]!s}: {reply}"))
            else:
                future.set_result(reply)

        self._admin.call(on_reply, *words)
        return future

    def send_setting(self, name: str) -> None:
        """Send the current value of setting `name` with CONFIG SET, retrying while the engine is busy. Does
        nothing before the engine is connected, because booting sends all settings."""
        value = self._setting(name)

        def on_reply(reply: object) -> None:
            if not isinstance(reply, hiredis.ReplyError):
                self._note_answer(name, value, "")
            elif is_busy_error(reply):
                self._later(self.engine.ping_interval_s, lambda: self.send_setting(name))
            else:
                self._note_answer(name, value, str(reply))

        if name in (MAXMEMORY, POLICY) and self._memory is not None and self.state is not State.OVER:
            self._memory.update()
            self._call_unchecked(on_reply, "PING")  # answered after the CONFIG SET of that update
        else:
            self._call_unchecked(on_reply, "CONFIG", "SET", name, value)

    def _note_answer(self, name: str, value: str, error: str) -> None:
        """Record that the engine has accepted `value` for the parameter `name`, or refused it with `error`.
        Does nothing if the parameter has another value by now."""
        engine = self.engine
        if name not in PARAMETERS or value != self._setting(name):
            return
        engine.unconfirmed_parameters.discard(name)
        engine.refused_parameters.pop(name, None)
        if name == STREAM_NODE_BYTES and value != engine.parameters[name]:
            error = f"this engine needs at least {value}, which is in effect"
        elif value == engine_value(name, PARAMETERS[name].default):
            return  # an older engine lacks some parameters
        if error:
            engine.refused_parameters[name] = error.removeprefix("the engine refused CONFIG: ")
            self.log.warning("parameter_refused", name=name, reason=error)

    def _setting(self, name: str) -> str:
        """Return the value of setting `name` to send with CONFIG SET. A `maxmemory` of "auto" is returned as
        "0", because `EngineMemory` computes and sends the real limit."""
        value = self.engine.place if name == PLACE_SETTING else self.engine.parameters[name]
        if not self.shrinks_in_place:
            value = safe_value(name, value)
        return "0" if (name, value) == (MAXMEMORY, AUTO) else value

    def _call_unchecked(self, on_reply: Callable[[object], None], /, *words: bytes | str | int) -> None:
        """Send a command if the engine is connected. `on_reply` also receives error replies."""
        if self.state is not State.OVER and self._admin is not None:
            self._admin.call(on_reply, *words)

    def _send(self, *words: bytes | str | int) -> None:
        """Send a command that a healthy engine never refuses, and ignore the reply. An error reply kills the
        engine."""
        self._call(lambda reply: None, *words)

    def _call(self, on_reply: Callable[[object], None], *words: bytes | str | int) -> None:
        """Send a command to the engine, and kill the engine if the reply is an error.

        Other replies are passed to `on_reply`. A BUSY reply to ROLE does not count as an error. `on_reply` is
        not called after the engine has been stopped.
        """

        def checked(reply: object) -> None:
            if self.state is State.OVER:
                return
            if isinstance(reply, hiredis.ReplyError) and not (words[0] == "ROLE" and is_busy_error(reply)):
                self.fail(f"refused {words[0]!s}: {reply}")
            else:
                on_reply(reply)

        if self._admin is not None:
            self._admin.call(checked, *words)

    def _tick(self) -> None:
        """Run the engine's periodic health check and maintenance, such as log rotation.

        The check pings the engine and kills it if it has not answered for too long. The timeout is counted in
        ticks rather than clock time, so that a pause of this process does not look like a hung engine.
        """
        self._later(self.engine.ping_interval_s, self._tick)
        if self._tap is not None:
            self._tap.acknowledge()
        self.process.rotate_log()
        self.process.sample_oom_kills()
        assert self._admin is not None
        if self._admin.answered == self._answered_before:
            self._silent_ticks = 0 if self._is_silence_expected() else self._silent_ticks + 1
            if self._silent_ticks * self.engine.ping_interval_s >= self.engine.hung_after_s:
                self.fail(f"hung: no answer for {self.engine.hung_after_s:g} s")
            return
        self._silent_ticks = 0
        self._worked_s = 0.0
        self._answered_before = self._admin.answered
        self._admin.call(self._on_pong, "PING")
        if self._memory is not None:
            self._memory.update()
            self._memory.check_full()

    def ping(self, on_answer: Callable[[], None]) -> None:
        def on_reply(reply: object) -> None:
            if not is_busy_error(reply):
                self.engine.busy_reply = b""
            on_answer()

        self._call_unchecked(on_reply, "PING")

    def _on_pong(self, reply: object) -> None:
        """Handle the engine's reply to PING, and record whether a script is blocking the engine (BUSY).

        Kills the engine once it has been BUSY for `busy_timeout_s`, because SCRIPT KILL cannot stop a script
        that has written data.
        """
        self.engine.busy_reply = b"-%s\r\n" % str(reply).encode() if is_busy_error(reply) else b""
        self._busy_ticks = self._busy_ticks + 1 if self.engine.busy_reply else 0
        if self._busy_ticks * self.engine.ping_interval_s >= self.engine.busy_timeout_s:
            self.fail(f"a script has kept the engine busy for {self.engine.busy_timeout_s:g} s")

    def _is_silence_expected(self) -> bool:
        """Return whether an unresponsive engine is still working rather than hung.

        The engine is working if it waits for snapshot data, or has used CPU since the last check.

        Working for longer than `busy_timeout_s` counts as hung, except during a digest, a save or a load. A
        replica is charged only its CPU time, so that it is not killed for being slow at a low priority.
        """
        if self._feed is not None and self._feed.is_starved:
            return True
        before, self._used_s = self._used_s, self.process.used_s()
        if self._long_commands or self._loading is not None:
            return self._used_s != before
        interval_s = self.engine.ping_interval_s
        self._worked_s += interval_s if self._feed is None else min(self._used_s - before, interval_s)
        return self._used_s != before and self._worked_s < self.engine.busy_timeout_s

    def _on_admin_lost(self) -> None:
        if self.state is not State.OVER:
            self._fail_later("closed the admin connection")

    def _fail_later(self, reason: str) -> None:
        """Kill the engine after a grace period (EXIT_GRACE_S), and report `reason` as the cause. The delay
        lets a crashing engine exit first, because its exit code explains the failure better."""
        self._later(EXIT_GRACE_S, lambda: self.fail(reason))

    # -- replica: the feed

    def _poll_rejections(self) -> None:
        self._later(rejections.POLL_S, self._poll_rejections)
        self._maybe_fail_for_rejection()

    def _maybe_fail_for_rejection(self) -> bool:
        """Kill the engine if it has rejected an effect without crashing, and return whether it was killed."""
        if self.engine.has_modules and self.process.rejected_command():
            self.fail(REJECTED)
        return self.state is State.OVER

    def on_psync(self, feed: Feed, replication_id: bytes, position: bytes) -> None:
        """Handle the engine's PSYNC request by reporting the engine's replication offset to the node.

        The offset is valid only if `replication_id` is the shard's id or the id from the engine's last
        promotion. For any other id, the reported offset is None.

        The report waits for a PING round trip, so that a pending INFO reply with the promotion's id is
        processed first.
        """
        if self.state is not State.REPLICA:
            feed.close()
            return
        if self._is_piping:
            self.fail(f"lost its feed while loading snapshot {self._loading}")
            return
        if self._feed is not None:
            self._feed.close()
        self._feed = feed
        named = replication_id.decode(errors="replace")
        self.process.rejections.resume()

        def decide(reply: object) -> None:
            if self._feed is not feed or self.state is not State.REPLICA or self._maybe_fail_for_rejection():
                return
            if named in (self.engine.replication_id, self._own_id) and position.isdigit():
                feed.offered = Offset(int(position) - 1)
                self._loading, self._loads_failed = None, 0
            elif self._loading is not None and self._on_load_aborted():
                return
            feed.reported = True
            self.log.info("feed_requested", offset=feed.offered)
            self.events.on_feed_requested(feed.offered)

        self._call(decide, "PING")

    def on_feed_drained(self, feed: Feed) -> None:
        if self._feed is feed and self.state is State.REPLICA:
            self.events.on_feed_drained()

    def resume_feed(self) -> None:
        """Notify the node that it may feed the engine again, unless the connection's buffer is full."""
        if self._feed is not None and self._feed.answered and not self._feed.full_up:
            self.on_feed_drained(self._feed)

    def on_feed_lost(self, feed: Feed) -> None:
        self._feed_conns.discard(feed)
        if self._feed is not feed:
            return
        self._feed = None
        if self.state is State.PROMOTING:
            self.fail("lost its feed while it was being promoted")
        elif failure := self.process.memory_failure():  # the feed closes before the exit is noticed
            self.fail(failure)
        elif feed.reported and self.state is State.REPLICA:
            self.log.info("feed_lost")
            self.events.on_feed_lost()

    def feed_full(self, offset: Offset, snapshot: Path | None) -> None:
        # The engine must discard what it holds under its own id. This applies even if the requesting
        # connection is gone: the next connection must not continue from that data.
        self._own_id = None
        if self._feed is None or not self._feed.reported:
            return
        self._answer_pending = self._feed.answered = True
        would_hold_two_copies, self._was_fed = self._swaps_data and self._was_fed, True
        head = f"+FULLRESYNC {self.engine.replication_id} {offset}\r\n".encode()
        if snapshot is None:
            self._feed.write(head + b"$%d\r\n" % len(EMPTY_RDB) + EMPTY_RDB)
        else:
            self._loading = snapshot.name
            self._feed.hold()
            self._writer = writer_of(snapshot, self.engine.keys)
            is_refused = self._writer in self.engine.refused_writers
            form = self.engine.format.form if is_refused else ListpackForm.ANY
            self._is_piping = form is not ListpackForm.ANY or (
                self.engine.keys is not None and (self.engine.has_modules or would_hold_two_copies)
            )
            self._spawn_task(self._send_snapshot(self._feed, head, snapshot, form))

    async def _send_snapshot(self, feed: Feed, head: bytes, snapshot: Path, form: ListpackForm) -> None:
        crc32c_of, keys = self.engine.crc32c_of, self.engine.keys
        try:
            crc32c = None if crc32c_of is None else crc32c_of(snapshot.name)
            if self._is_piping:
                pipe = self.engine.directory / DUMP_NAME
                await load_through_pipe(feed, head, snapshot, crc32c, keys, form, pipe=pipe, ask=self._ask)
                self._is_piping = False
            elif not await send_snapshot(feed, head, snapshot, crc32c, keys):
                return
            self.log.info("snapshot_sent", name=snapshot.name, is_converted=form is not ListpackForm.ANY)
        except (OSError, EngineError) as error:
            self.fail(f"snapshot {snapshot.name}: {error}")

    def _note_refused_snapshot(self) -> None:
        """Have the files of another engine version converted from now on, if their form may have failed a
        load. An engine that reads from a pipe does not log the cause."""
        if self._loading is None or self._writer == self._version:
            return
        if self._is_piping or "integrity check failed" in self.process.load_error():
            self.engine.refused_writers.add(self._writer)

    def _on_load_aborted(self) -> bool:
        """Count a failed snapshot load, and return whether the engine was killed as a result.

        The engine is killed after LOADS_MAX failures in a row. A single failure may be a broken connection,
        but repeated failures mean that the engine rejects the snapshot.
        """
        self._note_refused_snapshot()
        self._loads_failed += 1
        name, self._loading = self._loading, None
        if self._loads_failed < LOADS_MAX:
            return False
        why = self.process.load_error()
        self.fail(f"does not load snapshot {name}" + (why and f"; it said: {why}"))
        return True

    def _on_answer_accepted(self) -> None:
        """Record that the engine has completed its full or partial resync with this node, so that it can be
        promoted without waiting."""
        self._answer_pending = False
        self._loading, self._loads_failed = None, 0

    def feed_continue(self, offset: Offset) -> None:
        if self._feed is None or not self._feed.reported:
            return
        if self._feed.offered != offset:
            # This answers an older request that raced with a newer one. The engine will ask again.
            self.log.warning("feed_answer_stale", offered=self._feed.offered, offset=offset)
            self._feed.close()
            return
        self._answer_pending = self._feed.answered = True
        self._feed.write(f"+CONTINUE {self.engine.replication_id}\r\n".encode())

    def feed(self, data: bytes | memoryview) -> None:
        # Effects meant for an earlier connection must not precede the PSYNC answer on this one.
        if self._feed is not None and self._feed.answered:
            self._feed.write(data)

    @property
    def loaded_bytes(self) -> int:
        return 0 if self._feed is None else self._feed.snapshot_bytes

    def feed_full_up(self) -> bool:
        return self._feed is not None and self._feed.full_up

    def ask_offset(self) -> None:
        """Request the engine's replication offset asynchronously. The result is passed to the node's
        `on_offset` handler. Does nothing if a request is already pending."""
        if not self._offset_awaited:
            self._offset_awaited = True
            self._when_offset_known(self._report_offset)

    def _report_offset(self, offset: Offset) -> None:
        self._offset_awaited = False
        self.events.on_offset(offset)

    def _when_offset_known(self, act: Callable[[Offset], None]) -> None:
        """Poll the engine with ROLE until it reports a valid replication offset, then call `act(offset)`."""

        def on_role(role: object) -> None:
            offset = self._offset_in_role(role)
            if offset is None:
                self._later(OFFSET_RETRY_S, lambda: self._when_offset_known(act))
            elif not self._maybe_fail_for_rejection():
                self._on_answer_accepted()
                act(offset)

        self._call(on_role, "ROLE")

    def _offset_in_role(self, role: object) -> Offset | None:
        """Return the replication offset from the engine's reply to ROLE. Returns None if the engine is
        loading, disconnected or busy with a script. Also returns None if it claims to be a primary although
        this node has not promoted it."""
        match role:
            case [b"master", int(offset), *_] if self.state in (State.PRIMARY, State.DETACHED):
                return Offset(offset)
            case [b"slave", _, _, b"connected", int(offset)] if not self._is_piping:
                return Offset(offset)
            case _:
                return None

    # -- primary: the tap

    def promote(self) -> None:
        """Promote the engine to primary with REPLICAOF NO ONE. If the engine is still resyncing from this
        node, the promotion is delayed until the resync is complete."""
        if self.state is State.OVER:
            return  # on_died is already scheduled
        assert self.state is State.REPLICA, f"promote in state {self.state.value}"
        self.state = State.PROMOTING
        self._promotions += 1
        promotion = self._promotions
        if self._answer_pending:
            self._when_offset_known(lambda offset: self._promote(promotion))
        else:
            self._promote(promotion)

    def _promote(self, promotion: int) -> None:
        if self.state is not State.PROMOTING or promotion != self._promotions:
            return
        old_feeds, self._feed = list(self._feed_conns), None  # the engine closes them, which is expected
        if self.engine.has_modules:
            self._rescan_indexes()
        if self._memory is not None:
            self._memory.before_promotion()
        if self.engine.import_mode:
            self._send("CONFIG", "SET", "import-mode", "yes")  # an engine without it must not become primary
        else:
            self.send_import_mode()
        # Expiry and eviction wait for the tap. It could not open if their effects had overflowed the backlog.
        self._send("CLIENT", "PAUSE", PROMOTION_PAUSE_MS, "WRITE")
        self._send("REPLICAOF", "NO", "ONE")

        def on_info(reply: object) -> None:
            for feed in old_feeds:
                feed.close()
            self._on_promotion(promotion, parse_info(reply))

        self._call(on_info, "INFO", "replication")

    def _rescan_indexes(self) -> None:
        """Have a replica that is about to be promoted fill the search indexes that may lack documents."""

        def on_replies(replies: Any) -> None:
            if errors := [str(reply) for reply in replies if isinstance(reply, hiredis.ReplyError)]:
                self.log.error("index_rescan_failed", reason=errors[0])

        for words in ((b"MULTI",), *COMMANDS_TO_RESCAN):
            self._send(*words)
        self._call(on_replies, "EXEC")

    def send_import_mode(self) -> None:
        """Send the wanted `import-mode` to an engine that is or becomes primary, retrying while it is
        busy."""

        def on_reply(reply: object) -> None:
            if is_busy_error(reply):
                self._later(self.engine.ping_interval_s, self.send_import_mode)

        enabled = self.engine.import_mode
        if enabled is not None and self.state in (State.PROMOTING, State.PRIMARY):
            self._call_unchecked(on_reply, "CONFIG", "SET", "import-mode", "yes" if enabled else "no")

    def _on_promotion(self, promotion: int, info: dict[str, str]) -> None:
        """Connect to the newly promoted engine as a replica, to receive all its writes since the promotion.

        `info` holds the engine's INFO replication fields, which give the offset to start from. `promotion` is
        the sequence number of the promotion attempt. No connection is opened if a newer attempt has started
        since.
        """
        before, self._own_id = self._own_id, info["master_replid"]
        if self.state is not State.PROMOTING or promotion != self._promotions:
            return
        lineage = info["master_replid2"]  # the engine's own earlier id, if it was not fed since then
        if lineage not in (self.engine.replication_id, before):
            self.fail("promoted before it was fed")
            return
        self._open_tap(Tap(self, lineage, Offset(int(info["second_repl_offset"]) - 1)))

    def _open_tap(self, tap: Tap) -> None:
        self._tap = tap
        self._dial(tap, lambda: self._fail_later("does not accept the tap"))

    def on_tap_open(self, tap: Tap) -> None:
        if self._tap is not tap:
            return
        if self._tap_resuming:
            self._tap_resuming = False
            self.log.warning("tap_resumed", offset=tap.offset)
            return
        self._send("CLIENT", "UNPAUSE")
        self.log.info("engine_promoted", offset=tap.offset)
        self.state = State.PRIMARY
        self.process.rejections.pause()
        self.events.on_promoted(tap.offset)

    def on_tap_lost(self, tap: Tap) -> None:
        """Reopen the broken connection (`tap`) on which the node receives the engine's replication stream.

        The stream continues at the last received offset. The engine refuses if its replication backlog no
        longer holds the missed data.
        """
        if self._tap is not tap or self.state is State.OVER:
            return
        if not tap.open or self._own_id is None:
            self._fail_later("tap broke while opening")  # a dying engine can still accept a connection
            return
        self.log.warning("tap_broken", offset=tap.offset)
        self._tap_resuming = True
        self._open_tap(Tap(self, self._own_id, tap.offset))

    def on_tap_refused(self, tap: Tap, answer: bytes) -> None:
        if self._tap is tap:
            self._give_up_tap(tap, f"refused with {answer!r}")

    def _give_up_tap(self, tap: Tap, why: str) -> None:
        tap.close()
        self._tap = None
        if not self._tap_resuming:
            self.fail(f"tap {why}")
            return
        self._tap_resuming = False
        self.log.error("tap_lost", why=why, offset=tap.offset)
        self.events.on_tap_lost()

    def demote(self) -> None:
        if self.state is State.OVER:
            return  # on_died is already scheduled
        assert self.state in (State.PROMOTING, State.PRIMARY), f"demote in state {self.state.value}"
        was_promoting, self.state = self.state is State.PROMOTING, State.REPLICA
        tap, self._tap, self._tap_resuming = self._tap, None, False
        if tap is not None:
            tap.close()
        for lane in list(self._lanes):
            self.loop.call_soon(lane.end)
        if self._memory is not None:
            self._memory.before_demotion()
        self._send("REPLICAOF", "127.0.0.1", self._feed_port)
        if was_promoting:
            self._send("CLIENT", "UNPAUSE")

    # -- lanes, digest

    def open_lane(self, on_data: Callable[[bytes], None], on_closed: Callable[[], None]) -> Lane:
        lane = LaneLink(on_data, on_closed, self._lanes)
        self._dial(lane, lane.end)
        return lane

    @property
    def tap(self) -> Tap | None:
        return self._tap

    def connect(self) -> socket.socket:
        connection = socket.socket(socket.AF_UNIX)
        try:
            connection.setblocking(False)  # a healthy engine has space in its listen backlog
            connection.connect(str(self.process.socket))
        except OSError:
            connection.close()
            raise
        return connection

    def ask_info(self, on_info: Callable[[bytes], None]) -> None:
        """Pass the reply to INFO ALL to `on_info`, or b"" while a script keeps the engine busy."""

        def on_reply(reply: object) -> None:
            memory = self.engine.memory
            if not isinstance(reply, bytes):
                on_info(b"")
            else:
                on_info(reply if memory is None else with_fields(memory.shard.info_fields(), reply))

        if self._admin is not None:
            self._admin.call(on_reply, "INFO", "all")

    def ask(self, commands: Sequence[tuple[str, ...]], on_replies: Callable[[list[Any]], None]) -> None:
        """Run `commands`, which must change nothing. `on_replies` is not called if the engine stops first."""
        if self._admin is not None:
            self._admin.pipeline(on_replies, *commands)

    def ask_digest(self, on_digest: Callable[[Offset, str], None]) -> None:
        """Compute a digest of the engine's data, and call `on_digest(offset, digest)`.

        `offset` is the replication offset at which the digest was taken. It is read before and after DEBUG
        DIGEST, and the attempt is repeated until both readings agree. A MULTI transaction would be simpler,
        but Redis rejects transactions while its memory is full.
        """

        def on_replies(replies: list[object]) -> None:
            self._long_commands -= 1
            before, digest, after = replies
            offset = self._offset_in_role(after)
            if not isinstance(digest, bytes) and not is_busy_error(digest):
                self.fail(f"answered DEBUG DIGEST with {digest!r}")
            elif not isinstance(digest, bytes) or offset is None or offset != self._offset_in_role(before):
                self._later(OFFSET_RETRY_S, lambda: self.ask_digest(on_digest))
            else:
                on_digest(offset, digest.decode())

        if self._admin is not None:
            self._long_commands += 1
            self._admin.pipeline(on_replies, ("ROLE",), ("DEBUG", "DIGEST"), ("ROLE",))

    def ask_last_digest(self, on_digest: Callable[[Offset, str], None], *, as_saved: bool = False) -> None:
        """Compute the final digest of an engine that will receive no more replicated commands.

        Calls `on_digest(offset, digest)` with the replication offset and the digest. It includes the values
        of modules; module_digest.py explains `as_saved`.

        This method modifies the engine to make the digest reproducible:
        * It disables expiry with Valkey's import mode, if available. Otherwise Valkey's digest would depend
          on which hash fields have expired by now.
        * It changes sorted set scores of -0 to 0 wherever loading an RDB file would do so (negative_zero.py).
        """

        def on_mode(reply: object) -> None:
            if self.state is State.REPLICA and not isinstance(reply, hiredis.ReplyError):
                self._detach()
            self._send("CONFIG", "SET", "replica-read-only", "no")  # for engines without import mode
            self._send(*normalize_as_on_load())
            if self._admin is not None:
                self._long_commands += 1
                self._admin.pipeline(on_module_digest, *digest_commands(as_saved=as_saved))

        def on_module_digest(replies: list[object]) -> None:
            self._long_commands -= 1
            if isinstance(of_modules := replies[1], bytes):
                self.ask_digest(lambda offset, digest: on_digest(offset, combined(digest, of_modules)))
            else:
                self.fail(f"answered the digest of its modules' values with {of_modules!r}")

        def ask_mode(offset: Offset) -> None:
            if self._admin is not None:
                self._admin.call(on_mode, "CONFIG", "SET", "import-mode", "yes")

        self._when_offset_known(ask_mode)

    def _detach(self) -> None:
        """Promote the engine to a primary that never expires keys, so that its data stays fixed for a digest.
        The caller must already have turned on Valkey's `import-mode`."""

        def on_primaries(reply: object) -> None:
            found = re.search(rb" db=(\d+) ", reply) if isinstance(reply, bytes) else None
            if found is None:
                self.fail(f"answered CLIENT LIST with {reply!r}")
            else:
                self._stream_database = int(found[1])

        self._call(on_primaries, "CLIENT", "LIST", "TYPE", "master")
        self.state = State.DETACHED
        self._feed = None  # the engine closes it, which is expected
        self._send("REPLICAOF", "NO", "ONE")
        self._send("CLIENT", "IMPORT-SOURCE", "ON")

    # -- snapshots

    def dump(self, snapshot: Path, on_dumped: Callable[[str], None]) -> None:
        """Write the engine's data set to the RDB file `snapshot`.

        Calls `on_dumped` with "" on success, or with an error message on failure.

        Without encryption, the engine runs SAVE. Blocking is harmless because this engine serves no clients,
        and BGSAVE could double its memory. With encryption, the node receives the RDB through a full sync and
        encrypts it while writing.
        """
        keys, needs_new_version = self.engine.keys, True

        def on_keyspace(reply: object) -> None:
            nonlocal needs_new_version
            needs_new_version = not isinstance(reply, bytes) or rdb_version.needs_new_version(reply)

        def on_ready(reply: object) -> None:
            self._long_commands -= 1
            if self.state is State.OVER:
                return
            if keys is None and isinstance(reply, hiredis.ReplyError):
                last_line = self.process.last_words()
                last_line = last_line.replace(os.strerror(errno.EFBIG), os.strerror(errno.ENOSPC))
                on_dumped(
                    f"snapshot {snapshot.name}: SAVE was refused: {reply}; the engine said: {last_line}"
                )
            else:
                self._spawn_task(self._take_dump(snapshot, needs_new_version, on_dumped))

        def save(offset: Offset) -> None:
            if self._admin is not None:
                self._long_commands += 1
                if self.state is State.DETACHED:
                    self._set_stream_database()
                if keys is None and self.engine.disk_reserve_bytes is not None:
                    self.process.limit_files(self.engine.disk_reserve_bytes())
                self._admin.call(on_keyspace, "INFO", "keyspace")
                self._admin.call(on_ready, "SAVE" if keys is None else "PING")

        self._when_offset_known(save)

    def _set_stream_database(self) -> None:
        """Make the next RDB file record the database that the replication stream had last selected.

        An engine that loads the file needs this number (`repl-stream-db`) to resume replication. This engine
        has become a primary, so it records the database of the last command that it propagated itself. The
        method therefore runs a dummy PUBLISH, which is propagated, in the wanted database.
        """
        self._send("SELECT", self._stream_database)
        self._send("PUBLISH", "", "")
        self._send("SELECT", 0)

    async def _take_dump(
        self, snapshot: Path, needs_new_version: bool, on_dumped: Callable[[str], None]
    ) -> None:
        trouble, keys = "", self.engine.keys
        try:
            if keys is None:
                dump = self.engine.directory / DUMP_NAME
                await self.loop.run_in_executor(None, take_dump, dump, snapshot, needs_new_version)
            else:
                version = self._version if needs_new_version else ""
                reserve_bytes = self.engine.disk_reserve_bytes
                await self.loop.run_in_executor(
                    None, receive_dump, self.process.socket, version, snapshot, keys, reserve_bytes
                )
        except (OSError, EngineError) as error:
            trouble = f"snapshot {snapshot.name}: {error}"
        self.log.info("snapshot_dumped", name=snapshot.name, trouble=trouble)
        on_dumped(trouble)

    # -- the end

    def _on_exit(self, how: str) -> None:
        """Handle the exit of the process, expected or not. `how` describes the exit."""
        if self._loading is not None and self.state is not State.OVER:
            why = self.process.load_error()
            how = f"while loading snapshot {self._loading}: {how}" + (why and f" ({why})")
        self.fail(how)

    def fail(self, reason: str) -> None:
        """Kill the engine and report its death with `reason`. Does nothing if this instance has already
        ended."""
        if self.state is State.OVER:
            return
        self._note_refused_snapshot()
        if failure := self.process.memory_failure():
            reason = (
                failure if self._loading is None else f"{failure} (while loading snapshot {self._loading})"
            )
        elif name := self.process.rejected_command():
            reason = f"{REJECTED} ({name}; engine.log has the error)"
        self.end()
        self.log.error("engine_died", reason=reason)
        self.loop.call_soon(self._on_over, self, reason)

    def end(self) -> None:
        """Kill the engine and close all its connections without reporting its death. Idempotent."""
        if self.state is State.OVER:
            return
        self.state = State.OVER
        self.process.end()
        if self._memory is not None:
            self._memory.close()
        for lane in list(self._lanes):
            lane.close()
        for connection in (self._admin, self._tap, *self._feed_conns):
            if connection is not None:
                connection.close()
        self._admin = self._tap = self._feed = None
        if self._feed_server is not None:
            self._feed_server.close()
        for task in self._tasks:
            task.cancel()

    # -- small tools

    def _dial(self, protocol: asyncio.Protocol, on_failed: Callable[[], None]) -> None:
        async def dial() -> None:
            try:
                await self.loop.create_unix_connection(lambda: protocol, str(self.process.socket))
            except OSError as error:
                if self.state is not State.OVER:
                    self.log.warning("engine_connect_failed", error=str(error))
                    on_failed()

        self._spawn_task(dial())

    def _spawn_task(self, work: Coroutine[Any, Any, None]) -> None:
        task = self.loop.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._on_task_done)

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            self.fail(f"driver error: {error!r}")

    def _later(self, seconds: float, act: Callable[[], None]) -> None:
        """Call `act` after `seconds`, unless this instance has ended by then."""
        self.loop.call_later(seconds, lambda: None if self.state is State.OVER else act())


def is_busy_error(reply: object) -> bool:
    """Return whether `reply` is a BUSY error, which the engine sends while a long script is running."""
    return isinstance(reply, hiredis.ReplyError) and str(reply).startswith("BUSY ")


# -- loading modules into a running engine -------------------------------------------------------------------

RETRY_S: Final = 0.05
_TRANSIENT: Final = (": BUSY ", ": LOADING ")  # in the errors of `ask`


async def sync_modules(engine: EngineState, ask: Callable[..., Awaitable[object]]) -> object:
    """Load those of `engine.modules` that the process lacks, set `engine.loaded_modules`, and return the
    process's reply to COMMAND.

    `ask(*words)` sends a command and raises EngineError for an error reply. This function waits while the
    process runs a script or loads data, and raises EngineError if a module does not load.
    """
    while True:
        try:
            wanted = engine.modules
            listed = listed_modules(await ask("MODULE", "LIST"), wanted) if wanted else ()
            absent = [file for file in wanted if file not in {module.file for module in listed}]
            if absent:
                await ask("CONFIG", "SET", *chain.from_iterable(MODULE_SETTINGS.items()))
            for file in absent:
                await ask("MODULE", "LOAD", bytes(file.path), *file.arguments)
            commands = await ask("COMMAND")
        except EngineError as error:
            if not any(word in str(error) for word in _TRANSIENT):
                raise
            await asyncio.sleep(RETRY_S)
            continue
        if not absent and wanted == engine.modules:
            engine.loaded_modules = versions_of(listed)
            return commands


# -- line breaks in the errors of scripts --------------------------------------------------------------------
# The version does not show this, because distributions backport the fix. front/lanes/reply_frames.py delimits
# the replies of such an engine.

_FAILING_SCRIPT: Final = encode_command([b"EVAL", b"error(ARGV[1])", b"0", b"first\r\nsecond"])


async def splits_script_errors(socket: Path) -> bool:
    """Run a failing script in the engine at `socket`, and return whether its error ends at the line break.
    This needs a separate connection, because the reply may not be valid RESP."""
    reader, writer = await asyncio.open_unix_connection(str(socket))
    with closing(writer):
        writer.write(encode_command([b"CLIENT", b"SETNAME", OWN_CLIENT_NAME]) + _FAILING_SCRIPT)
        await reader.readline()
        return b"second" not in await reader.readline()
