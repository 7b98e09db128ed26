"""An engine stops at a logged write that it rejects, and loads a snapshot in another engine's form."""

from contextlib import closing, nullcontext
from pathlib import Path
from types import SimpleNamespace

import google_crc32c
import pytest

from azimuth.cluster.archive.commands.feed import replay_into
from azimuth.cluster.backups.commands.data_files import DataFile
from azimuth.cluster.backups.commands.scratch_engine import loaded
from azimuth.cluster.engine.protocol import REJECTED
from azimuth.cluster.errors import EngineError
from azimuth.cluster.runtime.valkey.rdb_check import RdbCheck
from azimuth.cluster.runtime.valkey.rejections import SKIP_VARIABLE, Rejections
from azimuth.cluster.system.valkey.binary import find_engine
from azimuth.cluster.system.valkey.modules import find_modules
from azimuth.cluster.system.valkey.trial import identify_modules
from azimuth.cluster.types import Offset
from tests.support.engine_driver import (
    Client,
    dumped,
    engines,
    feed_empty,
    new_primary,
    pack,
    run,
    snapshots_beside,
    until_offset,
)
from tests.support.keys import file_keys
from tests.support.modules import BLOOM, needs_modules
from tests.support.selection import needs_tool
from tests.support.stock_engine import redis8_binary, valkey90_binary, valkey_binary

pytestmark = pytest.mark.process

BINARIES = {"valkey": valkey_binary, "valkey90": valkey90_binary, "redis8": redis8_binary}
TEXT = pack("SET", "text", "a")
BAD_WRITES = {
    "ZADD": pack("ZADD", "scores", "secret", "a"),
    "EXEC": pack("MULTI") + pack("LPUSH", "text", "a") + pack("SET", "other", "a") + pack("EXEC"),
    "UNKNOWN": pack("NEWCOMMAND", "secret"),
}
VALUE = b"x" * 16_378


def binary_of(kind):
    return Path(BINARIES[kind]() or pytest.skip(needs_tool(kind)))


def with_bloom():
    modules = find_modules([BLOOM])
    return {"modules": modules, "installed_modules": identify_modules(find_engine(None), modules)}


def reason_of_death(directory, stream, **options):
    """Feed `stream` to an engine, and return why it has died without reporting the stream's end."""

    async def story():
        async with engines("valkey", directory) as make:
            engine, recorder = await make(**options)
            await feed_empty(engine, recorder)
            engine.feed(TEXT)
            await until_offset(engine, recorder, len(TEXT))
            engine.feed(stream)
            await recorder.until(lambda: engine.ask_offset() or engine.deaths > 0)
            assert recorder.offset == len(TEXT)
            reasons.append(engine.last_death)

    reasons = []
    run(story())
    return reasons[0]


@pytest.mark.parametrize("name", BAD_WRITES)
@pytest.mark.parametrize("kind", BINARIES)
def test_engine_dies_at_a_write_that_it_rejects(tmp_path, kind, name):
    reason = reason_of_death(tmp_path, BAD_WRITES[name] + TEXT, binary=binary_of(kind))
    assert reason.startswith(f"{REJECTED} ({name};") and "secret" not in reason


@needs_modules
@pytest.mark.parametrize("name", BAD_WRITES)
def test_engine_with_modules_is_killed_before_it_reports_an_offset_after_a_rejected_write(tmp_path, name):
    reason = reason_of_death(tmp_path, BAD_WRITES[name] + TEXT, **with_bloom())
    assert reason.startswith(f"{REJECTED} ({name};")


@pytest.mark.parametrize("has_modules", [False, pytest.param(True, marks=needs_modules)])
def test_rejection_is_found_although_the_engine_cuts_its_long_error(tmp_path, has_modules):
    stream = pack("XCLAIM", "k" * 2000, "group", "consumer", 0, "1-1") + TEXT
    assert reason_of_death(tmp_path, stream, **(with_bloom() if has_modules else {})).startswith(REJECTED)


def apply(directory, stream, **options):
    async def story():
        async with engines("valkey", directory) as make:
            engine, recorder = await make(**options)
            await feed_empty(engine, recorder)
            engine.feed(stream)
            await until_offset(engine, recorder, len(stream))
            assert await dumped(engine, "one") == ""

    run(story())


@needs_modules
def test_item_that_did_not_fit_on_the_primary_either_is_no_rejection(tmp_path):
    stream = pack("BF.RESERVE", "full", "0.01", 1, "NONSCALING") + pack("BF.MADD", "full", *range(9))
    stream += pack("MULTI") + pack("BF.ADD", "full", "more") + TEXT + pack("EXEC")
    apply(tmp_path, stream, **with_bloom())
    assert b"filter is full" in (tmp_path / "0" / "engine.log").read_bytes()


@needs_modules
def test_text_that_a_primary_s_script_logs_is_no_rejection(tmp_path):
    text = (
        "== CRITICAL == This replica is sending an error to its primary: '' after processing the command 'a'"
    )

    async def story():
        async with engines("valkey", tmp_path) as make:
            engine, recorder, client = await new_primary(make, **with_bloom())
            await client.call("EVAL", "redis.log(redis.LOG_WARNING, ARGV[1])", 0, text)
            engine.demote()
            await recorder.until_event("feed_requested", 0)
            engine.feed_continue(Offset(0))
            engine.feed(TEXT)
            await until_offset(engine, recorder, len(TEXT))
            engine.feed(BAD_WRITES["ZADD"])
            await recorder.until_event("died")
            assert engine.last_death.startswith(f"{REJECTED} (ZADD;")

    run(story())


def test_operator_can_give_up_rejected_writes(tmp_path, monkeypatch):
    monkeypatch.setenv(SKIP_VARIABLE, "1")
    apply(tmp_path, BAD_WRITES["ZADD"] + TEXT)
    assert b"text" in (snapshots_beside(tmp_path / "0") / "one").read_bytes()


def test_error_is_found_once_its_line_is_complete_and_only_if_it_answers_the_feed(tmp_path):
    line = "1:S # == CRITICAL == This {}: '-ERR' after processing the command '{}'\n"
    text = line.format("primary is sending an error to its replica", "replconf")
    text += line.format("replica is sending an error to its master", "zadd")
    log = tmp_path / "engine.log"
    rejections = Rejections(log, 0)
    for size in range(len(text) + 1):
        log.write_text(text[:size])
        assert rejections.first_command() == ("ZADD" if size == len(text) else "")


@pytest.mark.parametrize("way", ["plain", "encrypted", pytest.param("pipe", marks=needs_modules)])
@pytest.mark.parametrize(("writer", "reader"), [("valkey90", "valkey"), ("valkey", "valkey90")])
def test_snapshot_that_an_engine_refuses_is_converted_for_its_next_load(tmp_path, writer, reader, way):
    keys = None if way == "plain" else file_keys()
    stream = b"".join(pack("XADD", f"events{n}", "1-1", "body", VALUE) for n in range(3))
    apply(tmp_path / "writer", stream, binary=binary_of(writer), keys=keys)
    file = (snapshots_beside(tmp_path / "writer" / "0") / "one").read_bytes()
    options = with_bloom() if way == "pipe" else {}
    if keys is None:
        options["crc32c_of"] = lambda name: google_crc32c.value(file)

    async def story():
        async with engines("valkey", tmp_path) as make:
            (snapshots_beside(tmp_path / "0") / "one").write_bytes(file)
            engine, recorder = await make(binary=binary_of(reader), keys=keys, **options)
            await recorder.until_event("feed_requested", None)
            engine.feed_full(Offset(len(stream)), "one")
            await recorder.until_event("died")
            engine.boot()
            await recorder.until_event("feed_requested", None)
            engine.feed_full(Offset(len(stream)), "one")
            engine.feed(TEXT)
            await until_offset(engine, recorder, len(stream + TEXT))
            assert await Client(engine).call("XRANGE", "events2", "-", "+") == [[b"1-1", [b"body", VALUE]]]
            assert await Client(engine).call("GET", "text") == b"a"

    run(story())


@pytest.mark.parametrize("has_checker", [True, False])
def test_file_in_another_engine_s_form_passes_the_check(tmp_path, has_checker):
    apply(tmp_path, pack("XADD", "events", "1-1", "body", VALUE), binary=binary_of("valkey90"))
    file, results = (snapshots_beside(tmp_path / "0") / "one").read_bytes(), []
    executable = None if has_checker else tmp_path / "missing"
    with closing(RdbCheck(Path(valkey_binary()), (), None, executable=executable)) as check:
        while True not in results:
            check.feed(file)
            results.append(check.finish())
    assert len(results) == (2 if has_checker else 3)


@needs_modules
@pytest.mark.parametrize("is_rejected", [False, True])
def test_archive_s_replay_stops_only_at_a_rejected_write(tmp_path, is_rejected):
    effects = pack("BF.RESERVE", "full", "0.01", 1, "NONSCALING") + pack("BF.MADD", "full", *range(9))
    effects += BAD_WRITES["ZADD"] * is_rejected
    base = SimpleNamespace(offset=0, size=0)
    source = SimpleNamespace(base=base, base_file=list, effects=lambda: [effects])
    empty = DataFile(tmp_path / "none.rdb")
    with loaded(Path(valkey_binary()), empty, "nothing", modules=find_modules([BLOOM])) as scratch:
        with pytest.raises(EngineError, match="an archived ZADD") if is_rejected else nullcontext():
            replay_into(scratch.client, source, len(effects), lambda size: None)
        assert scratch.client.exists("full")
