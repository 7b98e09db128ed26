"""An import never removes or overwrites a client's write. The cluster is a stock server."""

import os
import signal
import socket
from types import SimpleNamespace

import hiredis
import pytest
import redis

from azimuth.cluster.backups.commands.catalog import no_report
from azimuth.cluster.backups.commands.restore import key_writer, large_values, shard_link, undo
from azimuth.cluster.backups.commands.restore import run as restore
from azimuth.cluster.errors import AzimuthError, ConfigError
from tests.backups.fake_cluster import fake_launcher, use_as_cluster
from tests.backups.stock_server import LIBRARY
from tests.support.waiting import wait_until

pytestmark = pytest.mark.process

KEYS = 205
LATER_MS = 1 << 45
OTHER_LIBRARY = LIBRARY.replace("return 1", "return 2")


@pytest.fixture
def client(valkey, monkeypatch):
    """A client of the server that is imported into."""
    server = valkey("target")
    use_as_cluster(server, monkeypatch)
    with socket.socket(socket.AF_UNIX) as replica:  # a stock server keeps its stream only after a first SYNC
        replica.connect(str(server.door))
        replica.sendall(b"SYNC\r\n")
        wait_until(lambda: server.client.info()["repl_backlog_active"], "the server has a backlog")
    return server.client


@pytest.fixture
def run_import(valkey, tmp_path, monkeypatch):
    """A function that imports a file with strings, sets, large values and a library, in several batches."""
    source = valkey("source")
    for number in range(200):
        source.client.set(f"key:{number}", "of the file", pxat=LATER_MS if number % 2 else None)
    source.client.sadd("set", "member")
    source.client.sadd("other set", "member")
    source.client.hset("hash", "field", "value")
    source.client.set("large", os.urandom(3000), pxat=LATER_MS)
    source.client.rpush("large list", *(os.urandom(100) for _ in range(30)))
    source.client.function_load(LIBRARY)
    source.client.save()
    monkeypatch.setattr("azimuth.cluster.backups.commands.scratch_engine.BATCH_KEYS", 50)
    monkeypatch.setattr(key_writer, "BATCH_KEYS", 20)
    monkeypatch.setattr(large_values, "PART_BYTES", 1000)

    def run(report=no_report):
        with restore.Target(fake_launcher(tmp_path, tmp_path, 2000)) as run.target:
            sources = [restore.file_source(source.directory / "dump.rdb")]
            restore.fill(run.target, sources, restore.Restored(), report)

    return run


def once_at(step, action, count=None):
    """Return a progress callback that runs `action` at the first report of `step` with that count."""
    left = [action]

    def report(what, done, total):
        if what.startswith(step) and count in (None, done) and left:
            left.pop()()

    return report


def interrupt():
    raise KeyboardInterrupt


def words_of(command):
    reader = hiredis.Reader()
    reader.feed(command if isinstance(command, bytes) else hiredis.pack_command(command))
    return reader.gets()


def after_pipeline(monkeypatch, is_wanted, action):
    """Run `action(commands)` once, when the server has executed a pipeline whose first command is wanted."""
    left = [action]

    def wrapped(ask):
        def ask_and_act(connection, commands):
            replies = ask(connection, commands)
            if left and commands and is_wanted(words_of(commands[0])):
                left.pop()([words_of(command) for command in commands])
            return replies

        return ask_and_act

    for name in ("ask_raw", "_ask"):
        monkeypatch.setattr(shard_link, name, wrapped(getattr(shard_link, name)))


@pytest.mark.parametrize("why", ["is gone", "disk is too full", "interrupted"])
@pytest.mark.parametrize("step", ["writing", "verifying"])
def test_failed_import_removes_its_keys_if_clients_only_read(why, step, client, run_import, monkeypatch):
    def fail():
        run_import.target.wait()
        assert client.mget(client.keys("key:*"))
        if why == "is gone":
            os.kill(run_import.target.scratch.client.info()["process_id"], signal.SIGKILL)
        elif why == "disk is too full":
            monkeypatch.setattr("shutil.disk_usage", lambda path: SimpleNamespace(free=100 << 20))
            run_import.target.disk_space.check(0)
        else:
            raise KeyboardInterrupt(why)

    with pytest.raises((AzimuthError, KeyboardInterrupt), match=why) as caught:
        run_import(once_at(step, fail))
    assert (client.dbsize(), client.function_list()) == (0, [])
    assert not hasattr(caught.value, "__notes__")


def test_only_a_clients_reset_of_the_statistics_counts_as_a_write(client):
    client.config_resetstat()
    client.execute_command("SCRIPT", "DEBUG", "NO")  # both as at the start of a node's engine
    assert client.execute_command(*undo.read_count(b"key"))[1] == 0
    client.config_resetstat()
    assert client.execute_command(*undo.read_count(b"key"))[1] == 1


@pytest.mark.parametrize(
    "write",
    [
        ("SET", "key:0", "of the client"),
        ("SET", "key:0", "of the file"),
        ("SADD", "set", "member"),
        ("HSET", "hash", "field", "value"),
        ("PERSIST", "key:1"),
        ("APPEND", "large", "more"),
        ("EVAL", "return redis.call('LPUSH', KEYS[1], 'more')", 1, "large list"),
    ],
    ids=lambda write: " ".join(map(str, write[:3]))[:30],
)
@pytest.mark.parametrize("resets_statistics", [False, True])
def test_undo_keeps_a_key_that_a_client_has_written(write, resets_statistics, client, run_import):
    key, acknowledged = write[3 if write[0] == "EVAL" else 1], []

    def write_and_interrupt():
        client.execute_command(*write)
        acknowledged.append((client.dump(key), client.pexpiretime(key)))
        if resets_statistics:
            client.config_resetstat()
        interrupt()

    with pytest.raises(KeyboardInterrupt) as caught:
        run_import(once_at("verifying", write_and_interrupt))
    assert [(client.dump(key), client.pexpiretime(key))] == acknowledged
    assert "The restored keys stay in shard 0001" in caught.value.__notes__[0]


def test_undo_stops_when_a_client_writes_during_it(client, run_import, monkeypatch):
    written = []

    def write(commands):
        written.extend(client.keys("key:*"))
        client.mset(dict.fromkeys(written, "of the file"))

    after_pipeline(monkeypatch, lambda words: words[0] == b"EVAL" and b"UNLINK" in words[1], write)
    with pytest.raises(KeyboardInterrupt):
        run_import(once_at("verifying", interrupt))
    assert 0 < len(written) < 200
    assert client.exists(*written) == len(written)


def test_undo_removes_nothing_after_a_change_of_primary(client, run_import):
    """The new primary has not seen the commands that changed nothing on the old one."""

    def fail_over():
        client.execute_command("DEBUG", "CHANGE-REPL-ID")
        interrupt()

    with pytest.raises(KeyboardInterrupt):
        run_import(once_at("verifying", fail_over))
    assert client.dbsize() == KEYS


@pytest.mark.parametrize("key", ["key:0", "key:1", "set", "large"])
def test_key_that_a_client_made_first_is_not_replaced(key, client, run_import):
    with pytest.raises(restore.RestoreFailed, match=f"key '{key}' is there already"):
        run_import(once_at("checking", lambda: client.set(key, "of the client")))
    assert (client.get(key), client.ttl(key)) == (b"of the client", -1)


def test_deadline_of_a_large_value_is_not_set_on_a_clients_value(client, run_import, monkeypatch):
    after_pipeline(
        monkeypatch, lambda words: client.exists("large"), lambda _: client.set("large", "of the client")
    )
    with pytest.raises(restore.RestoreFailed, match="'large' has another value"):
        run_import()
    assert (client.get("large"), client.ttl("large")) == (b"of the client", -1)


@pytest.mark.parametrize("write", [b"MSETNX", b"SET", b"RESTORE"])
@pytest.mark.parametrize("deletes_all", [False, True])
def test_retry_after_a_lost_reply_does_not_bring_back_a_deleted_key(
    write, deletes_all, client, run_import, monkeypatch
):
    deleted = []

    def delete_and_disconnect(commands):
        deleted.extend(client.keys() if deletes_all else [commands[0][1]])
        assert client.delete(*deleted)
        raise redis.exceptions.ConnectionError("lost")

    monkeypatch.setattr("azimuth.cluster.backups.commands.scratch_engine.BATCH_KEYS", 4096)
    after_pipeline(monkeypatch, lambda words: words[0] == write, delete_and_disconnect)
    with pytest.raises(restore.RestoreFailed, match="is not there or has another value"):
        run_import()
    assert not client.exists(*deleted)


def test_writes_that_were_lost_with_the_connection_are_sent_again(client, run_import, monkeypatch):
    ask_raw, cut = shard_link.ask_raw, set()

    def execute_one_and_disconnect(connection, commands):
        name = words_of(commands[0])[0]
        if name in (b"MSETNX", b"SET", b"RESTORE") and name not in cut:
            cut.add(name)
            ask_raw(connection, commands[:1])
            raise redis.exceptions.ConnectionError("lost")
        return ask_raw(connection, commands)

    monkeypatch.setattr(shard_link, "ask_raw", execute_one_and_disconnect)
    run_import()
    assert (len(cut), client.dbsize()) == (3, KEYS)


def test_lost_write_is_not_repeated_if_the_stream_cannot_be_read(client, run_import, monkeypatch):
    def flush_and_disconnect(commands):
        client.flushall()
        client.execute_command("ACL", "SETUSER", "default", "-psync")
        raise redis.exceptions.ConnectionError("lost")

    after_pipeline(monkeypatch, lambda words: words[0] == b"MSETNX", flush_and_disconnect)
    with pytest.raises(restore.RestoreFailed, match="could bring back a key"):
        run_import()


def test_library_of_a_client_is_neither_replaced_nor_removed(client, run_import):
    with pytest.raises(restore.RestoreFailed, match="refused the function library 'mylib'"):
        run_import(once_at("verifying", lambda: client.function_load(OTHER_LIBRARY)))
    assert (client.fcall("one", 0), client.dbsize()) == (2, 0)


def test_existing_library_is_accepted_only_if_the_file_has_the_same(client, run_import):
    client.function_load(OTHER_LIBRARY)
    with pytest.raises(ConfigError, match="not empty: it holds the function library 'mylib'"):
        run_import()
    client.function_load(LIBRARY, replace=True)
    run_import()
    assert client.dbsize() == KEYS
