"""Test that a snapshot file passes its check only if an engine has decoded all of it."""

import signal
from contextlib import closing

import psutil
import pytest

from azimuth.cluster.engine.forks import CheckIncomplete
from azimuth.cluster.errors import SnapshotInvalid
from azimuth.cluster.rdb.encoding import crc64, encode_length, encode_string
from azimuth.cluster.runtime.valkey import rdb_check
from azimuth.cluster.runtime.valkey.rdb_check import RdbCheck
from azimuth.cluster.system.valkey import trial
from azimuth.cluster.system.valkey.binary import find_engine
from azimuth.cluster.system.valkey.modules import parse_module
from tests.support.engine_driver import fake_engine
from tests.support.modules import JSON, needs_modules

pytestmark = pytest.mark.process

MB = 1 << 20
HEADER = b"REDIS0011\xfa\x0brepl-offset\xc0\x07"
RECORD = b"\x00\x06secret\x05value"
SET_WITH_DUPLICATE = b"\x02\x01s\x02\x01a\x01a"


def rdb(body, before_keys=b""):
    data = HEADER + before_keys + b"\xfe\x00\xfb\x01\x00" + body + b"\xff"
    return data + crc64(data).to_bytes(8, "little")


def check(data, *, executable=None, binary=None, modules=(), offset=7):
    """Run a check to its end, and return the number of passes that it needed."""
    with closing(RdbCheck(binary or find_engine(None), modules, offset, executable=executable)) as checker:
        for passes in (1, 2, 3):
            for position in range(0, len(data), MB):
                checker.feed(data[position : position + MB])
            if checker.finish():
                return passes
    raise AssertionError("it asks for a fourth pass")


def large_set(megabytes):
    members = (encode_length(MB) + bytes([number]) * MB for number in range(megabytes))
    return b"\x02\x05large" + encode_length(megabytes) + b"".join(members)


@pytest.fixture
def little_memory(monkeypatch):
    monkeypatch.setattr(rdb_check, "value_bytes_max", lambda: 28 * MB)


DAMAGED = {
    "truncated": rdb(RECORD)[:-12],
    "changed": rdb(RECORD).replace(b"value", b"valve"),
    "extended": rdb(RECORD) + b"x",
    "unknown type": rdb(b"\x63" + RECORD[1:]),
    "empty": b"",
    "unloadable value": rdb(RECORD + SET_WITH_DUPLICATE),
}


@pytest.mark.parametrize("has_checker", [True, False])
@pytest.mark.parametrize("damage", DAMAGED)
def test_damaged_file_is_refused_without_naming_a_key(tmp_path, damage, has_checker):
    with pytest.raises(SnapshotInvalid) as caught:
        check(DAMAGED[damage], executable=None if has_checker else tmp_path / "missing")
    assert "secret" not in str(caught.value)


def test_file_of_another_offset_is_refused():
    with pytest.raises(SnapshotInvalid, match="offset '7' instead of 8"):
        check(rdb(RECORD), offset=8)


def test_file_of_another_member_may_state_no_offset():
    data = b"REDIS0011\xfe\x00" + RECORD + b"\xff"
    assert check(data + crc64(data).to_bytes(8, "little"), offset=None) == 1


@pytest.mark.parametrize("header", [b"REDIS0099", b"VALKEY999"])
def test_file_of_a_newer_engine_cannot_be_checked(header):
    with pytest.raises(CheckIncomplete, match="too old"):
        check(header + rdb(RECORD)[9:], offset=None)


def test_file_that_needs_a_missing_module_cannot_be_checked():
    with pytest.raises(CheckIncomplete, match="lacks json"):
        RdbCheck(find_engine(None), (), None, lacking="json").feed(rdb(RECORD))


def test_file_without_functions_and_modules_needs_no_trial_engine(tmp_path):
    assert check(rdb(RECORD), binary=tmp_path / "missing", executable=find_engine(None)) == 1


def test_program_without_a_checker_is_replaced_by_a_trial_engine(tmp_path):
    assert check(rdb(RECORD), executable=fake_engine(tmp_path, "ok")) == 2


def test_file_that_no_engine_has_read_does_not_pass(tmp_path):
    with pytest.raises(CheckIncomplete, match="no engine could be started"):
        check(rdb(RECORD), binary=fake_engine(tmp_path, "ok"))


def test_collection_larger_than_the_free_memory_passes_in_pieces(little_memory):
    assert check(rdb(RECORD + large_set(32))) == 2


def test_large_value_does_not_hide_an_unloadable_one(little_memory):
    with pytest.raises(SnapshotInvalid, match="Duplicate set members"):
        check(rdb(large_set(32) + SET_WITH_DUPLICATE))


def test_value_that_neither_fits_nor_can_be_split_does_not_pass(little_memory):
    with pytest.raises(CheckIncomplete, match="larger than the free memory"):
        check(rdb(b"\x00\x01k" + encode_length(32 * MB) + bytes(32 * MB)))


@pytest.mark.parametrize("padding", [0, 10_000])
def test_function_library_is_compiled(padding):
    def file(code):
        text = b"#!lua name=lib\n--" + b"x" * padding + b"\n" + code
        return rdb(RECORD, before_keys=b"\xf5" + encode_length(len(text)) + text)

    assert check(file(b"redis.register_function('f', function() return 1 end)")) == 1
    with pytest.raises((SnapshotInvalid, CheckIncomplete)):
        check(file(b"this is not Lua"))


@needs_modules
def test_value_of_a_module_is_loaded_by_the_module():
    modules = [parse_module(JSON)]
    with trial.trial_engine(find_engine(None), 60, modules) as socket_path:
        trial.ask(socket_path, b"JSON.SET", b"k", b"$", b'{"a":1}')
        payload = trial.ask(socket_path, b"DUMP", b"k")
    record = payload[:1] + encode_string(b"k") + payload[1:-10]
    assert check(rdb(RECORD + record), modules=modules) == 1
    assert b'{"a":1}' in record
    with pytest.raises((SnapshotInvalid, CheckIncomplete)):
        check(rdb(RECORD + record.replace(b'{"a":1}', b'{"a":1]')), modules=modules)


def test_hung_checker_fails_the_check_and_is_killed(monkeypatch):
    monkeypatch.setattr(rdb_check, "STALL_S", 0.5)
    data = rdb(large_set(4))
    before = set(psutil.Process().children())
    with closing(RdbCheck(find_engine(None), (), 7)) as checker:
        checker.feed(data[:100])
        (child,) = set(psutil.Process().children()) - before
        child.send_signal(signal.SIGSTOP)
        with pytest.raises(CheckIncomplete, match="no progress"):
            checker.feed(data[100:])
    assert not child.is_running()
