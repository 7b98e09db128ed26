"""Tests of a user's right to the documents of an index."""

from random import Random

import pytest

from azimuth.cluster.errors import NoPermission
from azimuth.cluster.search.queries.permissions import KeyAccess, covers
from tests.support.stock_engine import stock_engine, valkey_binary

pytestmark = pytest.mark.process


@pytest.mark.parametrize(
    ("rules", "prefixes", "reads", "writes"),
    [
        ("~*", [""], True, True),
        ("allkeys", ["a"], True, True),
        ("~doc:*", ["doc:", "doc:new:"], True, True),
        ("~doc:*", ["doc"], False, False),
        ("~doc:*", [""], False, False),
        ("~doc:*", ["doc:", "secret:"], False, False),
        ("~a:* ~b:*", ["a:", "b:"], True, True),
        ("~doc:", ["doc:"], False, False),
        ("~doc:?*", ["doc:"], False, False),
        ("~doc:*1", ["doc:1"], False, False),
        ("~doc:\\*", ["doc:*"], False, False),
        ("~*:doc:*", ["tenant:doc:"], True, True),
        ("~t[0-4]:*", ["t3:"], True, True),
        ("~t[^0-4]:*", ["t3:"], False, False),
        ("%R~doc:*", ["doc:"], True, False),
        ("%W~doc:*", ["doc:"], False, False),
        ("%r~* %w~doc:*", ["doc:"], True, True),
        ("~* resetkeys ~other:*", ["doc:"], False, False),
        ("~* db=1,2", ["doc:"], False, False),
        ("~* db=1,0", ["doc:"], True, True),
    ],
)
def test_user_needs_every_key_with_every_prefix(rules, prefixes, reads, writes):
    access, prefixes = KeyAccess("ann", [rules.split()]), [prefix.encode() for prefix in prefixes]
    assert (access.allows(prefixes), access.allows(prefixes, writes=True)) == (reads, writes)


def test_error_names_the_missing_pattern():
    with pytest.raises(NoPermission, match=r"User ann .* delete .* '~b:\*'"):
        KeyAccess("ann", [["~a:*", "%R~b:*"]]).check([b"a:", b"b:"], writes=True)


def test_engine_allows_every_key_of_a_covered_prefix():
    rng, covered = Random(0), 0
    parts = [b"a", b"b", b"*", b"*", b"?", b"[a-b]", b"[^a]", b"[", b"]", b"\\", b"-", b"[b-a]"]
    with stock_engine(valkey_binary()) as engine, engine.connect() as connection:
        for _ in range(3000):
            pattern = b"".join(rng.choices(parts, k=rng.randrange(4))) + rng.choice([b"*", b""])
            prefix = bytes(rng.choices(b"ab*[]\\-", k=rng.randrange(4)))
            if covers(pattern, prefix):
                covered += 1
                connection.call(b"ACL", b"SETUSER", b"u", b"reset", b"+get", b"~" + pattern)
                for key in (prefix + b"z", prefix + b"a*", prefix or b"b"):
                    assert connection.call(b"ACL", b"DRYRUN", b"u", b"GET", key) == b"OK", (pattern, key)
    assert covered > 300
