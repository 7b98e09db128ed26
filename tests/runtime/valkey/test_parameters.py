"""Test the validation of `[engine.parameters]`."""

import subprocess
from contextlib import suppress
from pathlib import Path

import pytest
import redis

from azimuth.cluster.errors import ConfigError
from azimuth.cluster.front.commands import config
from azimuth.cluster.front.commands.parameters import (
    PARAMETERS,
    checked,
    complete,
    for_engine,
    without_effect,
)
from azimuth.cluster.front.protocol.resp import encode_command
from azimuth.cluster.node.parameters import Parameters
from azimuth.cluster.system.valkey.binary import find_engine
from tests.support.waiting import accepts_connections, wait_until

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
        ("hz", 9999, "from 1 to 500"),
        ("hz", 0, "from 1 to 500"),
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
    assert "hll-sparse-max-bytes" not in for_engine(complete(given))


FORMS = ["0", "1", "-1", "-6", "65", "501", "1001", "2147483649", "9223372036854775807", "+1", " 1", "1.5"]
FORMS += ["1b", "2k", "3KB", "4m", "5Mb", "6g", "7gb", "1tb", "YES", "No", "true", "ALLKEYS-lru"]


def config_set(parameters: Parameters, *words: str) -> tuple[bytes, bytes]:
    """Return the command that the engine gets for a CONFIG SET, and the reply if the engine accepts that."""
    raw, rewrite = config.for_engine([b"CONFIG", b"SET", *map(str.encode, words)], parameters)
    return raw, rewrite(b"+OK\r\n")


def node_parameters() -> Parameters:
    parameters = Parameters(None)
    parameters.read(complete({}), {"timeout": "0"})
    parameters.applied_value = lambda name, value: value
    return parameters


@pytest.mark.parametrize("name", PARAMETERS)
def test_config_set_takes_and_stores_exactly_what_the_command_does(name: str) -> None:
    for form in [*FORMS, PARAMETERS[name].default, "auto", "", "mb", "007", "Ex", "2147483648"]:
        parameters, expected = node_parameters(), None
        with suppress(ConfigError):
            expected = checked({name: form}, "")[name]
        raw, reply = config_set(parameters, name.upper(), form)
        assert (reply == b"+OK\r\n") == (expected is not None), (form, reply)
        assert parameters.values[name] == (PARAMETERS[name].default if expected is None else expected)
        if expected in (None, "auto") or PARAMETERS[name].no_effect:
            assert name.upper().encode() not in raw


def test_config_set_refuses_a_managed_setting_even_with_its_current_value() -> None:
    parameters = node_parameters()
    parameters.read(complete({}), {"appendonly": "yes"})
    _, rewrite = config.for_engine([b"CONFIG", b"SET", b"hz", b"20", b"appendonly", b"yes"], parameters)
    assert b"Azimuth manages it" in rewrite(encode_command([b"appendonly", b"no"]))
    assert parameters.values["hz"] == "10"


def test_config_get_returns_stored_parameters_that_the_engine_does_not_have() -> None:
    parameters = node_parameters()
    config_set(parameters, "tcp-keepalive", "60", "search-query-timeout-ms", "5")
    from_engine = encode_command([b"tcp-keepalive", b"300"])
    assert config.shown(from_engine, parameters, [b"TCP-*", b"search-q*"]) == encode_command(
        [b"search-query-timeout-ms", b"5", b"tcp-keepalive", b"60"]
    )


def test_automatic_memory_limit_still_protects_the_keys_from_a_new_policy() -> None:
    raw, _ = config_set(node_parameters(), "maxmemory-policy", "allkeys-lru", "maxmemory", "auto")
    assert raw.split(b"\r\n")[6::2] == [b"maxmemory-policy", b"allkeys-lru", b"maxmemory", b"0"]


def test_value_is_accepted_exactly_if_the_engine_accepts_it(tmp_path: Path) -> None:
    command = [find_engine(None), "--port", "0", "--unixsocket", "socket", "--save", ""]
    with subprocess.Popen(command, cwd=tmp_path, stdout=subprocess.DEVNULL) as process:
        try:
            wait_until(lambda: accepts_connections(tmp_path / "socket"), "the engine listens")
            engine = redis.Redis(unix_socket_path=str(tmp_path / "socket"), decode_responses=True)
            for name in {"timeout", *for_engine(complete({}))} - {"activedefrag", "notify-keyspace-events"}:
                for form in FORMS:
                    ours = theirs = None
                    with suppress(ConfigError):
                        ours = checked({name: form}, "", clamp=True)[name]
                    with suppress(redis.ResponseError):
                        engine.config_set(name, form)
                        theirs = engine.config_get(name)[name]
                    assert ours == theirs, (name, form)
        finally:
            process.kill()
