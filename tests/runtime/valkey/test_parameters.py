"""Test the validation of `[engine.parameters]`."""

import socket
import subprocess
from contextlib import suppress
from pathlib import Path

import pytest
import redis

from azimuth.cluster.errors import ConfigError
from azimuth.cluster.system.valkey.binary import find_engine
from azimuth.cluster.system.valkey.parameters import PARAMETERS, checked, complete, without_effect
from tests.support.waiting import wait_until

pytestmark = pytest.mark.process


def test_values_are_normalized_to_strings() -> None:
    given = {"activedefrag": True, "maxmemory": 1_000_000, "slowlog-log-slower-than": "-1"}
    assert checked(given, "") == {
        "activedefrag": "yes",
        "maxmemory": "1000000",
        "slowlog-log-slower-than": "-1",
    }
    assert checked(defaults := {name: known.default for name, known in PARAMETERS.items()}, "") == defaults


@pytest.mark.parametrize(
    ("name", "value", "says"),
    [
        ("save", "60 1", "unknown"),
        ("maxmemory", "1.5gb", "whole number"),
        ("maxmemory", "", "whole number"),
        ("maxmemory", "١٢", "whole number"),
        ("search-enabled", "yes", "one of no"),
        ("maxmemory-policy", "lru", "one of"),
        ("notify-keyspace-events", "Q", "letters"),
        ("maxmemory-samples", 0, "whole number from 1"),
    ],
)
def test_invalid_parameter_gives_a_one_line_error_with_its_name(name: str, value: object, says: str) -> None:
    with pytest.raises(ConfigError, match=f"^engine.parameters.{name}: .*{says}[^\n]*$"):
        checked({name: value}, "engine.parameters.")


def test_aliases_and_letter_case_give_the_canonical_name() -> None:
    given = {"HASH-max-ziplist-value": "1KB", "lua-time-limit": 7}
    assert checked(given, "") == {"hash-max-listpack-value": "1024", "busy-reply-threshold": "7"}
    with pytest.raises(ConfigError, match="set twice"):
        checked({"zset-max-ziplist-entries": 1, "zset-max-listpack-entries": 2}, "")


def test_parameter_without_effect_is_reported_and_never_reaches_the_engine() -> None:
    given = {"hll-sparse-max-bytes": "1", "active-defrag-cycle-max": "50", "hz": "20"}
    assert list(without_effect(given)) == ["active-defrag-cycle-max", "hll-sparse-max-bytes"]
    assert list(without_effect({**given, "activedefrag": "yes"})) == ["hll-sparse-max-bytes"]
    assert "hll-sparse-max-bytes" not in complete(given)


FORMS = ["0", "1", "-1", "-6", "65", "501", "1001", "2147483649", "9223372036854775807", "+1", " 1", "1.5"]
FORMS += ["1b", "2k", "3KB", "4m", "5Mb", "6g", "7gb", "1tb", "YES", "No", "true", "ALLKEYS-lru"]


def accepts_connections(path: Path) -> bool:
    with socket.socket(socket.AF_UNIX) as probe:
        return probe.connect_ex(str(path)) == 0


def test_value_is_accepted_exactly_if_the_engine_accepts_it(tmp_path: Path) -> None:
    command = [find_engine(None), "--port", "0", "--unixsocket", "socket", "--save", ""]
    with subprocess.Popen(command, cwd=tmp_path, stdout=subprocess.DEVNULL) as process:
        try:
            wait_until(lambda: accepts_connections(tmp_path / "socket"), "the engine listens")
            engine = redis.Redis(unix_socket_path=str(tmp_path / "socket"), decode_responses=True)
            for name in complete({}).keys() - {"activedefrag", "notify-keyspace-events"}:
                for form in FORMS:
                    ours = theirs = None
                    with suppress(ConfigError):
                        ours = checked({name: form}, "")[name]
                    with suppress(redis.ResponseError):
                        engine.config_set(name, form)
                        theirs = engine.config_get(name)[name]
                    assert ours == theirs, (name, form)
        finally:
            process.kill()
