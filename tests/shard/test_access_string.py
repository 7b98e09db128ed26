"""Tests of the parser of access strings, also with what a stock Valkey prints."""

import subprocess

import pytest
import redis

from azimuth.cluster.access.access_string import checked_access, parse_access
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.system.valkey.binary import find_engine
from tests.support.waiting import accepts_connections, wait_until

HASH = "ab" * 32


@pytest.mark.parametrize(
    ("text", "rules", "passwords"),
    [
        ("on sanitize-payload ~app:* resetchannels -@all +@read", "~app:* resetchannels -@all +@read", None),
        ("user default on nopass skip-sanitize-payload ~* &* +@all", "~* &* +@all", []),
        (f"user app #{HASH} off ~A", "off ~A", [HASH]),
        (f'2) "user app on #{HASH} ~\\"a\\\\ +get"', '~"a\\ +get', [HASH]),
        ("~a\N{NO-BREAK SPACE}+get\t+set\r\n", "~a +get +set", None),
    ],
)
def test_state_and_passwords_are_separated_from_the_permissions(text, rules, passwords):
    assert parse_access(text) == (rules, passwords)
    assert checked_access(rules) == rules


@pytest.mark.parametrize("text", [">hunter2", "<hunter2", "#hunter2", f"!{HASH}", f"#{HASH}", "nopass"])
def test_stored_rules_have_no_password_and_the_error_does_not_show_it(text):
    with pytest.raises(ConfigError, match="passwords have options") as error:
        checked_access(f"+get {text}")
    assert "hunter2" not in str(error.value) and HASH not in str(error.value)


USERS = [
    "",
    "on nopass allkeys allchannels allcommands",
    "on >one >two skip-sanitize-payload ~app:* %R~r:* %W~w:* &news +@all -@dangerous +config|get",
    "off >one +select|0 (~a* +get) (%R~b* &* +@read -hget)",
]


@pytest.mark.process
def test_every_line_of_acl_list_describes_the_same_user(tmp_path):
    command = [find_engine(None), "--port", "0", "--unixsocket", "socket", "--save", ""]
    with subprocess.Popen(command, cwd=tmp_path, stdout=subprocess.DEVNULL) as process:
        try:
            wait_until(lambda: accepts_connections(tmp_path / "socket"), "the engine listens")
            engine = redis.Redis(unix_socket_path=str(tmp_path / "socket"), decode_responses=True)
            for number, rules in enumerate(USERS):
                engine.execute_command("ACL", "SETUSER", f"user{number}", *rules.split())
            for line in engine.acl_list():
                rules, passwords = parse_access(line)
                logins = ["nopass"] if passwords == [] else [f"#{each}" for each in passwords or ()]
                engine.execute_command("ACL", "SETUSER", "copy", "reset", "on", *logins, *rules.split())
                copy = next(each for each in engine.acl_list() if each.startswith("user copy "))
                assert copy.split()[2:] == line.replace("skip-sanitize", "sanitize").split()[2:]
        finally:
            process.kill()
