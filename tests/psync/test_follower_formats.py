"""A follower gets only the RDB versions and the form of listpacks that its server reads."""

import pytest

from azimuth.cluster.errors import SnapshotInvalid
from azimuth.cluster.front.protocol.resp import encode_command
from azimuth.cluster.node.psync.compatibility import FileCheck
from azimuth.cluster.node.psync.options import Options
from azimuth.cluster.node.psync.stream_edits import edit_effects
from azimuth.cluster.node.psync.unsupported import UnsupportedWrite
from azimuth.cluster.rdb.encoding import encode_time
from azimuth.cluster.rdb.engine_format import EngineFormat
from azimuth.cluster.rdb.packed import ListpackForm
from tests.rdb.samples import dump, lengths, rdb_file, record, small_hash, strings

PADDED, UNPADDED, ANY = ListpackForm.PADDED, ListpackForm.UNPADDED, ListpackForm.ANY
VALKEY_9_1 = "Valkey 9.1.2", EngineFormat(80, UNPADDED)
VALKEY_9_2 = "Valkey 9.2.2", EngineFormat(81, ANY)
REDIS_8_8 = "Redis 8.8.0", EngineFormat(14, UNPADDED)
REDIS_7, REDIS_8 = Options(port=1, has_psync2=True), Options(port=1, has_psync2=True, is_redis_8=True)
TEXT, EXPIRING = strings(b"v"), lengths(1) + strings(b"f", b"v") + encode_time(1 << 45)


def valkey(version):
    return Options(port=1, has_psync2=True, version=version.encode())


def restore(payload):
    return encode_command([b"RESTORE", b"key", b"0", payload])


def last_check(options, engine, data, *, has_copy=True):
    check = FileCheck(options.follower(*engine), engine[0], for_redis_7_0=False, has_copy=has_copy)
    check.feed(data, is_last=True)
    if check.next_pass is not None:
        check = check.next_pass
        check.feed(data, is_last=True)
    return check


def checked(options, engine, data):
    check = last_check(options, engine, data)
    return check.form, check.added_bytes


@pytest.mark.parametrize(
    ("options", "engine", "logged", "sent"),
    [
        (valkey("9.1.2"), VALKEY_9_2, dump(81, 0, TEXT), dump(10, 0, TEXT)),
        (valkey("9.0.3"), VALKEY_9_2, dump(81, 22, EXPIRING), dump(80, 22, EXPIRING)),
        (valkey("9.1.2"), VALKEY_9_2, dump(81, 23, b"new"), None),
        (valkey("9.2.0"), VALKEY_9_2, dump(81, 23, b"new"), dump(81, 23, b"new")),
        (valkey("9.1.2"), REDIS_8_8, dump(14, 0, TEXT), dump(10, 0, TEXT)),
        (valkey("9.1.2"), REDIS_8_8, dump(14, 24, b"hash"), None),
        (REDIS_8, REDIS_8_8, dump(14, 24, b"hash"), dump(12, 24, b"hash")),
        (valkey("9.0.3"), VALKEY_9_1, dump(80, 16, small_hash(UNPADDED)), None),
        (REDIS_8, VALKEY_9_1, dump(80, 16, small_hash(UNPADDED)), None),
        (valkey("9.1.2"), VALKEY_9_1, dump(10, 16, small_hash(UNPADDED)), dump(10, 16, small_hash(UNPADDED))),
    ],
    ids=range(10),
)
def test_payload_is_relabeled_or_held_back(options, engine, logged, sent):
    follower = options.follower(*engine)
    if sent is None:
        with pytest.raises(UnsupportedWrite, match="it gets a new copy"):
            edit_effects(restore(logged), follower, masks_messages=False)
    else:
        assert edit_effects(restore(logged), follower, masks_messages=False) == restore(sent)


def test_snapshot_is_converted_only_for_a_server_with_the_other_form():
    data = rdb_file(11, record(16, b"key", small_hash(UNPADDED)))
    assert checked(valkey("9.0.3"), VALKEY_9_1, data) == checked(REDIS_7, VALKEY_9_1, data) == (PADDED, 1)
    assert checked(valkey("9.1.0"), VALKEY_9_1, data) == checked(Options(), VALKEY_9_1, data) == (ANY, 0)
    with pytest.raises(SnapshotInvalid, match=r"key 'key' has a value .* Redis 8 does not send its version"):
        checked(REDIS_8, VALKEY_9_1, data)


@pytest.mark.parametrize(("form", "conversion"), [(UNPADDED, (ANY, 0)), (PADDED, (UNPADDED, -1))])
def test_new_redis_8_follower_gets_a_file_that_older_releases_refuse_if_the_form_matters(form, conversion):
    engine = "Valkey", EngineFormat(80, form)
    check = last_check(REDIS_8, engine, rdb_file(11, record(16, b"key", small_hash(form))), has_copy=False)
    assert (check.header, check.form, check.added_bytes) == (b"REDIS0014", *conversion)
    assert last_check(REDIS_8, engine, rdb_file(11, record(0, b"key", TEXT)), has_copy=False).header == b""


def test_redis_8_follower_gets_the_file_of_redis_8_8_unchanged():
    check = last_check(REDIS_8, REDIS_8_8, rdb_file(14, record(16, b"key", small_hash(UNPADDED))))
    assert (check.header, check.form) == (b"", ANY)


@pytest.mark.parametrize(
    ("options", "engine", "version"),
    [(valkey("8.1.0"), VALKEY_9_1, 80), (valkey("9.1.2"), VALKEY_9_2, 81), (REDIS_7, REDIS_8_8, 14)],
)
def test_snapshot_that_the_follower_cannot_load_is_refused_with_the_reason(options, engine, version):
    with pytest.raises(SnapshotInvalid, match=f"cannot load RDB version {version}"):
        checked(options, engine, rdb_file(version, record(0, b"key", TEXT)))
