"""From data files into a cluster: every key to the owner of its slot, then everything read back.

A file is loaded into a short-lived engine. Its keys are taken with SCAN, DUMP and PEXPIRETIME, and written to
the slot's primary with RESTORE … ABSTTL, an ordinary write that is committed like any other. So the number of
shards may be another one. What is too large for one command goes in parts (large.py). Libraries of functions
go to every shard. All of that goes in large batches: a command by itself would take longer than its work.
For that reason short strings that never expire go many to a command, with MSETNX and MGET.

1. Before anything is written: the file is that of its manifest (SHA-256), the engine loads it, its digest is
   the manifest's, and the cluster is empty.
2. Every key is read back when it is committed, and compared; at the end the number of keys in every shard.
3. Keys that expire meanwhile may be missing. Nothing else may.
4. A cluster that was made for this and did not get everything is ended and deleted.
"""

import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

import redis

from azimuth.cluster.control.admin_client import Unreachable
from azimuth.cluster.control.cluster_directory import RESTORING_NAME
from azimuth.cluster.control.launcher import Launcher
from azimuth.cluster.control.snapshots.data_files import DataFile, open_key
from azimuth.cluster.control.snapshots.large import parts
from azimuth.cluster.control.snapshots.repository import SnapshotRepository
from azimuth.cluster.control.snapshots.scratch import Scratch, loaded
from azimuth.cluster.control.snapshots.sets import (
    Report,
    SnapshotSet,
    check_digest,
    check_here,
    check_present,
    fetched,
    load_set,
)
from azimuth.cluster.control.snapshots.shard_link import Login
from azimuth.cluster.control.snapshots.target import (
    BATCH_BYTES,
    BATCH_KEYS,
    RESTORE_BYTES,
    STATUS_TIMEOUT_S,
    STRING_BYTES,
    Item,
    RestoreFailed,
    Target,
    printable,
)
from azimuth.cluster.control.up import UpOptions, removed_on_error, up
from azimuth.cluster.engine.protocol import DATABASES
from azimuth.cluster.errors import AzimuthError, ConfigError, SnapshotInvalid
from azimuth.cluster.raft.sealing import FileKeys
from azimuth.cluster.runtime.config import ClusterConfig
from azimuth.cluster.runtime.processes import uninterrupted
from azimuth.cluster.runtime.valkey_binary import find_engine
from azimuth.cluster.shard.slots import key_slots

DUMP_SIZE = "return #(redis.call('DUMP', KEYS[1]) or '')"


@dataclass(slots=True)
class Restored:
    """What was done."""

    keys: int = 0
    bytes: int = 0  # of keys and their payloads
    expired: int = 0  # keys whose time was over before they were written
    functions: int = 0  # libraries
    copy_s: float = 0.0
    verify_s: float = 0.0
    seconds: float = 0.0
    endpoints: list[str] = field(default_factory=list)


# -- reading -----------------------------------------------------------------------------------------------


class Batch(NamedTuple):
    strings: dict[bytes, bytes]  # short ones that never expire; those of a slot stand together
    items: list[Item]  # all others
    expired: int


def batches_of_keys(scratch: Scratch) -> Iterator[list[bytes]]:
    """Every key once, slot after slot."""
    slots: defaultdict[int, list[bytes]] = defaultdict(list)
    cursor = None
    while cursor != 0:
        cursor, found = scratch.client.scan(cursor or 0, count=BATCH_KEYS)
        for slot, key in zip(key_slots(found), found, strict=True):
            slots[slot].append(key)
    keys: list[bytes] = []
    for slot in sorted(slots):
        keys += dict.fromkeys(slots.pop(slot))  # SCAN may give one twice
        whole = len(keys) - len(keys) % BATCH_KEYS if slots else len(keys)
        for begin in range(0, whole, BATCH_KEYS):
            yield keys[begin : begin + BATCH_KEYS]
        del keys[:whole]


def batches(scratch: Scratch, command_bytes_max: int) -> Iterator[Batch]:
    """Of about BATCH_BYTES. `scratch` is told of the keys that no single command can carry; its digest is
    another one afterwards."""
    expires = scratch.any_expires()
    for keys in batches_of_keys(scratch):
        for some in _portions(scratch, keys, command_bytes_max - RESTORE_BYTES):
            times = scratch.expiries(some) if expires else [-1] * len(some)
            strings: dict[bytes, bytes] = {}
            others: dict[bytes, int] = {}
            for key, expire_ms, value in zip(some, times, scratch.strings(some), strict=True):
                if value is not None and expire_ms < 0 and len(key) + len(value) <= STRING_BYTES:
                    strings[key] = value
                else:
                    others[key] = max(expire_ms, 0)
            dumps = zip(others.items(), scratch.dumps(list(others)), strict=True)
            items = [Item(key, expire_ms, payload) for (key, expire_ms), payload in dumps if payload]
            yield Batch(strings, items, len(others) - len(items))


def _portions(scratch: Scratch, keys: list[bytes], most: int) -> Iterator[list[bytes]]:
    """What goes in a batch. No dump takes twice the memory of its key."""
    sizes = scratch.sizes(keys)
    if sum(sizes) <= BATCH_BYTES and 2 * max(sizes) <= most - max(map(len, keys)):
        yield keys  # nearly always
        return
    some: list[bytes] = []
    total = 0
    for key, size in zip(keys, sizes, strict=True):
        if size and 2 * size > most - len(key) and _is_large(scratch, key, most):
            continue
        some.append(key)
        total += size
        if total > BATCH_BYTES:
            yield some
            some, total = [], 0
    if some:
        yield some


def _is_large(scratch: Scratch, key: bytes, most: int) -> bool:
    if scratch.client.eval(DUMP_SIZE, 1, key) + len(key) <= most:
        return False
    expire_ms = scratch.client.execute_command("PEXPIRETIME", key)
    if expire_ms != -1 and not scratch.client.persist(key):  # it must not go while its parts are read
        return False
    scratch.large[key] = max(expire_ms, 0)
    return True


# -- one data file -----------------------------------------------------------------------------------------


def copy_data(scratch: Scratch, target: Target, label: str, done: Restored, report: Report) -> None:
    """Everything of one file, written and read back. Raises RestoreFailed, ShardSilent."""
    begin = time.monotonic()
    total, count = scratch.key_count(), 0
    target.scratch = scratch
    for strings, items, expired in batches(scratch, target.config.limits.command_bytes_max):
        done.bytes += target.write_strings(strings) + target.write(items)
        done.keys += len(strings) + len(items)
        done.expired += expired
        count += len(strings) + len(items) + expired
        report(f"writing {label}", count, total)
    target.wait()
    for key, expire_ms in sorted(scratch.large.items()):
        done.bytes += target.write_large(scratch.client, key)
        if expire_ms:
            target.expire(key, expire_ms)
        (target.given.passing if expire_ms else target.given.permanent)[target.owner(key)] += 1
        done.keys += 1
        count += 1
        report(f"writing {label}", count, total)
    copied = time.monotonic()
    done.copy_s += copied - begin
    verify_large(scratch, target, label, report)
    done.verify_s += time.monotonic() - copied


def copy_other_databases(
    scratch: Scratch, target: Target, label: str, done: Restored, report: Report
) -> None:
    """The same for those besides 0."""
    for database in scratch.other_databases():
        target.select(database)
        where = f"{label}, database {database}"
        copy_data(scratch, target, where, done, report)
        target.settle()


def check_databases(scratch: Scratch, label: str, *, plain: bool) -> None:
    """ConfigError if the cluster has not all that the file needs."""
    others = scratch.other_databases()
    if others and not plain:
        named = ", ".join(f"db{database}" for database in others)
        raise ConfigError(
            f"{label}: has keys in {named}; a cluster has database 0 only, unless it is a plain one (--plain)"
        )
    if others and others[-1] >= DATABASES:
        raise ConfigError(f"{label}: has keys in db{others[-1]}; a plain cluster has {DATABASES} databases")


def verify_large(scratch: Scratch, target: Target, label: str, report: Report) -> None:
    """RestoreFailed unless every key that went in parts, and has not expired, is there with its value."""
    for count, (key, expire_ms) in enumerate(sorted(scratch.large.items()), start=1):
        for part in parts(scratch.client, key, b""):
            # The second time, if a field of a hash has expired between the two.
            same = any(
                [scratch.client.execute_command(*words) for words in part.reads]
                == target.read(key, part.reads)
                for _ in range(2)
            )
            if not same and not 0 < expire_ms <= time.time() * 1000:
                raise RestoreFailed(f"after the restore key {printable(key)} has another value")
        report(f"verifying {label}", count, len(scratch.large))


# -- commands ----------------------------------------------------------------------------------------------


def check_vacant(launcher: Launcher) -> None:
    """ConfigError unless a new cluster can be made there."""
    launcher.check_usable()
    if launcher.exists():
        raise ConfigError(f"--dir {launcher.directory}: holds a cluster already; choose another directory")


def check_up(launcher: Launcher) -> None:
    """Unreachable if a shard has nobody who answers, so that nobody waits for it."""
    with launcher.admin() as admin:
        answers = admin.statuses(launcher.node_ids(), STATUS_TIMEOUT_S)
    for shard in launcher.topology.shards:
        if not any(node.id in answers for node in shard.nodes):
            raise Unreachable(f"no node of shard {shard.id} answers: run `azimuth up` first")


@contextmanager
def new_cluster(launcher: Launcher, options: UpOptions, report: Report) -> Iterator[None]:
    """A cluster of its own, which disappears again unless the block ends well. Until then it is marked as one
    that lacks data, in case that we are killed."""
    check_vacant(launcher)
    made_directory = not launcher.directory.exists()
    up(launcher, options, lambda text: report(f"starting: {text}", 0, 0), restoring=True)
    with removed_on_error(launcher, made_directory=made_directory):
        yield
        (launcher.directory / RESTORING_NAME).unlink()


def restore_set(
    store: SnapshotRepository,
    name: str,
    launcher: Launcher,
    options: UpOptions | None,
    report: Report,
    login: Login | None = None,
) -> Restored:
    """What the snapshot holds, in a new cluster, or without `options` in the empty one of `launcher`. Raises
    AzimuthError; then there is no new cluster, and the old one is empty again."""
    begin = time.monotonic()
    if options is None:
        check_up(launcher)
    else:
        check_vacant(launcher)
    found = load_set(store, name)
    trusted = launcher.config.encryption if options is None else options.encrypt
    keys = open_key(name, found.key, trusted or "")
    check_present(store, found)
    check_here(store, found, report, keys)
    size = sum(piece.snapshot.size for piece in found.pieces)
    done = Restored()
    if options is None:
        with Target(launcher, login) as target:
            target.learn_owners(launcher)
            target.room.check(size)
            target.check_empty()
            functions: dict[str, bytes] = {}
            try:
                _restore_pieces(
                    store, found, keys, launcher.config, target, functions, done, report, undoes=True
                )
                target.check_counts()
            except BaseException as error:
                if not target.taken_back:
                    with uninterrupted():
                        _undo(target, functions, error)
                raise
    else:
        with new_cluster(launcher, options, report), Target(launcher, undoes=False) as target:
            target.room.check(size)
            _restore_pieces(store, found, keys, launcher.config, target, {}, done, report, undoes=False)
            target.check_counts()
    return _finished(done, launcher, begin)


def _restore_pieces(
    store: SnapshotRepository,
    found: SnapshotSet,
    keys: FileKeys | None,
    config: ClusterConfig,
    target: Target,
    functions: dict[str, bytes],
    done: Restored,
    report: Report,
    *,
    undoes: bool,
) -> None:
    """`functions` has what was found, also after an error. `undoes`: an error takes back what was written."""
    binary = find_engine(config.engine_path)
    for piece in found.pieces:
        shard = piece.snapshot.shard
        label = f"snapshot {found.name}: shard {shard}"
        with (
            fetched(store, found.name, piece, report, keys) as file,
            loaded(binary, file, label, report) as scratch,
        ):
            check_digest(label, piece.snapshot, scratch.digest())
            check_databases(scratch, label, plain=target.config.plain)
            merge_functions(functions, scratch.functions(), label)
            try:
                copy_data(scratch, target, label, done, report)
                target.settle()
                copy_other_databases(scratch, target, label, done, report)
            except BaseException as error:
                if undoes:  # as long as there is an engine that knows what of it is ours
                    with uninterrupted():
                        _undo(target, {}, error)
                raise
            finally:
                target.scratch = None
    if functions:
        target.load_functions(functions)
        target.check_functions(functions)
    done.functions = len(functions)


def merge_functions(known: dict[str, bytes], more: dict[str, bytes], label: str) -> None:
    for library, code in sorted(more.items()):
        if known.setdefault(library, code) != code:
            raise SnapshotInvalid(
                f"{label}: the library of functions {library!r} differs from another shard's"
            )


def check_file(rdb: Path) -> None:
    if not rdb.is_file():
        raise ConfigError(f"{rdb}: {'not a regular file' if rdb.exists() else 'no such file'}")


def import_file(
    rdb: Path, launcher: Launcher, options: UpOptions | None, report: Report, login: Login | None = None
) -> Restored:
    """The data of any RDB file that the engine loads, into the empty cluster of `launcher`; with `options`
    into a new one. Raises AzimuthError; then nothing was written, or the new cluster is gone. What happens to
    an existing cluster when a shard is silent for good in the middle stands in the error.
    """
    begin = time.monotonic()
    check_file(rdb)
    if options is None:
        check_up(launcher)
    else:
        check_vacant(launcher)
    engine_path = launcher.config.engine_path if options is None else options.engine
    done = Restored()
    with loaded(find_engine(engine_path), DataFile(rdb), rdb.name, report) as scratch:
        plain = launcher.config.plain if options is None else bool(options.plain)
        check_databases(scratch, str(rdb), plain=plain)
        new = nullcontext() if options is None else new_cluster(launcher, options, report)
        with new, Target(launcher, login, undoes=options is None) as target:
            target.learn_owners(launcher)
            target.room.check(rdb.stat().st_size)
            _import_into(scratch, target, rdb.name, done, report)
    return _finished(done, launcher, begin)


def _import_into(scratch: Scratch, target: Target, label: str, done: Restored, report: Report) -> None:
    target.check_empty()
    functions = scratch.functions()
    try:
        if functions:
            target.load_functions(functions)
        copy_data(scratch, target, label, done, report)
        copy_other_databases(scratch, target, label, done, report)
        if functions:
            target.check_functions(functions)
        target.check_counts()
    except BaseException as error:
        with uninterrupted():
            _undo(target, functions, error)
        raise
    done.functions = len(functions)


def _undo(target: Target, functions: dict[str, bytes], why: BaseException) -> None:
    """RestoreFailed if that does not succeed either."""
    try:
        target.take_back()
        target.drop_functions(sorted(functions))
    except (AzimuthError, redis.exceptions.RedisError) as error:
        raise RestoreFailed(f"{why}; and what was written could not be removed again: {error}") from None


def _finished(done: Restored, launcher: Launcher, begin: float) -> Restored:
    nodes = [node for node in launcher.topology.nodes if not node.journal_only]
    done.endpoints = [f"{node.host}:{node.port}" for node in nodes]
    done.seconds = time.monotonic() - begin
    return done
