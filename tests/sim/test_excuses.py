"""The list of excuses, and the limits of single excuses."""

import re
from collections import Counter

import pytest

from azimuth.cli.sim.coverage.lines import CLUSTER_DIRECTORY
from azimuth.cluster.sim.checkers import check_history
from azimuth.cluster.sim.excuses import Excuse
from azimuth.cluster.sim.workloads.history import LOST_WRITE, Op, Result
from azimuth.cluster.wal.recovery import Recovery
from tests.sim.checkers.support import story
from tests.sim.regressions.stage import MS, Stage

THREE_MESSAGES = "2-3 PUBLISH a = 1\n4-5 PUBLISH b = 1\n6-7 PUBLISH c = 1"


def judge(history):
    """Return the kinds of the violations in `history`, and the excuses that it needs."""
    marks = Counter()
    return [violation.kind for violation in check_history(history, marks=marks)], marks


def test_every_excuse_is_used_by_a_check():
    source = "".join(file.read_text(encoding="utf-8") for file in (CLUSTER_DIRECTORY / "sim").rglob("*.py"))
    assert set(re.findall(r"\bExcuse\.([A-Z_]+)", source)) == set(Excuse.__members__)


@pytest.mark.parametrize(
    ("workload", "text", "excuses"),
    [
        ("queue", "0-1 PUSH a = 1\n2-3 TAKE ?\n4-5 REST = [] final", {"pop_in_doubt": 1}),
        ("queue", "0-1 PUSH a = 1\n2-3 TAKE ?\n4-5 REST = [a] final", {}),
        ("message", f"0-9 LISTEN = [a c]\n{THREE_MESSAGES}", {"cluster_message_missed": 1}),
        ("message", f"0-9 LISTEN = [b]\n{THREE_MESSAGES}", {}),
        ("broadcast", f"0-9 LISTEN = [b a c]\n{THREE_MESSAGES}", {"relayed_message_late": 1}),
        ("broadcast", f"0-9 LISTEN = [a b c]\n{THREE_MESSAGES}", {}),
    ],
)
def test_excuse_is_counted_only_if_the_history_needs_it(workload, text, excuses):
    assert judge(story(workload, text)) == ([], excuses)


@pytest.mark.parametrize(
    ("read_ms", "reply", "uses"), [(980, "a", 0), (980, None, 1), (1_020, "a", 1), (1_020, None, 0)]
)
def test_expiry_that_is_a_little_early_or_late_needs_an_excuse(read_ms, reply, uses):
    write = Op(0, 0, "session", "SET", "k", ["a", 1_000], 0, 1, Result.OK)
    read = Op(1, 1, "session", "GET", "k", None, read_ms * 1000, read_ms * 1000 + 1, Result.OK, reply)
    assert judge([write, read]) == ([], Counter(expiry_clock_skew=uses))


def test_lost_relayed_message_is_excused_only_if_it_has_met_an_old_release():
    listen, _, _, lost = history = story("broadcast", f"0-9 LISTEN = [a b]\n{THREE_MESSAGES}")
    listen.subscribed_us, listen.unsubscribed_us, listen.final, lost.is_relayed = 1, 9, True, True
    assert judge(history) == ([LOST_WRITE], {})
    lost.met_old_release = True
    assert judge(history) == ([], {"old_release_loses_message": 1})


@pytest.mark.parametrize("is_last_batch_intact", [False, True])
def test_recovery_may_cut_off_a_damaged_batch_only_if_nothing_later_is_intact(
    is_last_batch_intact, monkeypatch
):
    monkeypatch.setattr(Recovery, "_check_torn_write", lambda *args, **options: None)
    stage = Stage("list", snapshot_bytes=1 << 20)

    def script():
        for _ in range(5):
            stage.acked(stage.rpush())
            stage.settle()
        damaged = stage.others(stage.primary())[0]
        *_, third_last, second_last, last = stage.sim.safety._disks[damaged.id].records._records.values()
        stage.kill(damaged)
        for record in [third_last, second_last, last][: 2 if is_last_batch_intact else 3]:
            record.file.rot(record.end - 1, 0)
            damaged.disk.damages += 1
        stage.start(damaged)
        stage.go(100 * MS)

    violations = stage.play(script)
    assert ["intact in a later batch" in text for text in violations] == [True] * is_last_batch_intact
    assert stage.sim.trace.marks["damaged_last_batch"] == (not is_last_batch_intact)
