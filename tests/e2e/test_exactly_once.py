"""Every command that the engine lets write takes effect exactly once if a failover loses it or its reply
(tests/compat/lost_commands.py)."""

import random
from contextlib import ExitStack
from typing import get_args

import pytest
import redis

from azimuth.cluster import native
from azimuth.cluster.shard.ledger import CONTINUED, REPLY_LOST
from tests.compat.lost_commands import Call, Forwarder, Lost, servers_behind, wrong_outcomes
from tests.compat.write_examples import FLUSHES, SECOND_TAG, Examples, blocking_commands, write_commands
from tests.support.modules import needs_modules
from tests.support.running_cluster import NO_RETRY
from tests.support.waiting import DEADLINE_S

pytestmark = [pytest.mark.e2e, needs_modules]

IN_CI = pytest.mark.feature("reference/exactly-once")


def draw_calls(examples, rng):
    """Return two calls for each template. The first may be in a transaction, and the second is undone."""
    calls = []
    for example in examples.of_all_templates():
        is_split = any(word.startswith(SECOND_TAG.encode()) for word in example.command)
        in_transaction = example.is_settled and not (is_split or example.wake) and rng.random() < 0.5
        calls.append(Call(example, rng.choice((2, 3)), in_transaction))
    settled = [example for example in examples.of_all_templates() if example.is_settled]
    return calls + [Call(example, rng.choice((2, 3)), is_undone=True) for example in settled]


def assert_covers_the_engine(servers, calls):
    """Assert that the cluster refuses each write command of the engine that is not among `calls`, and that
    each one with the flag `blocking` really blocks in a call."""
    commands = write_commands(servers.stock_address)
    assert {"set", "fcall", "publish", "function|load", "json.set"} <= commands.keys()
    assert "get" not in commands
    covered = {name for call in calls for name in call.example.command_names()}
    with ExitStack() as stack:
        client = servers.connect(stack, servers.own_address(servers.cluster.primary()))
        replies = {
            name: client.call([(b"MULTI",), words, (b"DISCARD",)])[1]
            for name, words in commands.items()
            if name not in covered
        }
    refusals = (b" is refused", b" are refused", b"cluster support disabled")
    missing = {name: reply for name, reply in replies.items() if not any(it in reply for it in refusals)}
    assert missing == {}, "these commands need a template in tests/compat/write_examples.py"
    blocking = blocking_commands(servers.stock_address) & commands.keys()
    assert {"blpop", "xreadgroup"} <= blocking
    woken = {name for call in calls if call.example.wake for name in call.example.command_names()}
    assert blocking - woken == set(), "these commands need a template with `wake`"


@pytest.mark.parametrize("forwarder", get_args(Forwarder))
@pytest.mark.parametrize(
    ("is_native", "draws", "with_flushes"),
    [
        pytest.param(True, 1, False, marks=IN_CI, id="short"),
        pytest.param(True, 2, True, id="native"),
        pytest.param(False, 2, True, id="python"),
    ],
)
def test_every_write_command_takes_effect_once(forwarder, is_native, draws, with_flushes, monkeypatch):
    if not is_native:
        monkeypatch.setenv(native.SWITCH, "0")
    with servers_behind(forwarder) as servers:
        with ExitStack() as stack:
            rng = random.Random(f"{forwarder} {is_native} {draws}")
            examples = Examples(servers.stock_data(stack), rng, has_databases=servers.is_plain)
            batches = [draw_calls(examples, rng) for _ in range(draws)]
            flushes = [Call(example) for example in examples.of(FLUSHES)]
        assert_covers_the_engine(servers, batches[0] + flushes)
        for calls in batches + [flushes] * with_flushes:
            for lost in get_args(Lost):
                wrong = wrong_outcomes(servers, calls, lost)
                assert not wrong, "\n".join([f"after each {lost} was lost:", *wrong[:20]])


def test_log_has_the_replies_of_pops_that_exceed_one_entry_together(make_cluster) -> None:
    cluster = make_cluster(shards=1, plain=True, election_timeout_ms=(2_000, 4_000))
    follower = min(set(cluster.launcher.node_ids()) - {cluster.primary()})
    values = [bytes([65 + number]) * (2 << 20) for number in range(20)]
    with redis.Redis(*cluster.address(follower), retry=NO_RETRY, socket_timeout=DEADLINE_S) as client:
        for value in values:
            client.rpush("list", value)
        cluster.wait_caught_up()
        pipeline = client.pipeline(transaction=False)
        for _ in values:
            pipeline.lpop("list")
        assert pipeline.execute() == values
    segments = (cluster.launcher.directory / "nodes" / cluster.primary() / "wal").iterdir()
    stored = b"".join(path.read_bytes() for path in segments)
    assert CONTINUED in stored and REPLY_LOST not in stored
