"""The export of histories with Jepsen's field names."""

import json

import pytest

from azimuth.cluster.scenario.workloads.history import Op, Result
from azimuth.cluster.scenario.workloads.jepsen import jepsen_lines
from azimuth.testing import Scenario, simulate

pytestmark = pytest.mark.nightly


def events_of(*ops):
    return [json.loads(line) for line in jepsen_lines(ops)]


def test_operations_become_invocations_and_completions():
    events = events_of(
        Op(0, 7, "register", "SET", "k", "a", 100),
        Op(1, 7, "register", "GET", "k", None, 110, 120, Result.OK, "a"),
        Op(2, 7, "register", "SET", "k", "b", 130, 140, Result.FAIL),
    )
    assert [
        tuple(event[key] for key in ("index", "time", "type", "process", "f", "value")) for event in events
    ] == [
        (0, 0, "invoke", 0, "set", "a"),
        (1, 10_000, "invoke", 1, "get", None),
        (2, 20_000, "ok", 1, "get", "a"),
        (3, 30_000, "invoke", 1, "set", "b"),
        (4, 40_000, "fail", 1, "set", "b"),
        (5, 40_000, "info", 0, "set", "a"),
    ]


def test_a_transaction_has_the_micro_operations_of_elle():
    parts = (("RPUSH", "x", "1"), ("LRANGE", "y", None))
    invoke, ok = events_of(Op(0, 0, "transaction", "TXN", "x", parts, 0, 1, Result.OK, (1, ["2"])))
    assert invoke["value"] == [["append", "x", "1"], ["r", "y", None]]
    assert ok["value"] == [["append", "x", "1"], ["r", "y", ["2"]]]


def test_each_process_of_a_run_alternates_and_ends_with_its_first_doubt(tmp_path):
    kinds = ("transaction", "pipeline", "effects", "geo", "queue", "message")
    scenario = Scenario.build(
        duration_ms=1000,
        cluster={"shards": 1},
        workloads=[{"kind": kind, "clients": 2, "ops_per_second": 40, "keys": 2} for kind in kinds],
        steps=[{"at_ms": 300, "action": "isolate", "target": "primary:0001"}],
    )
    result = simulate(scenario, history_to=tmp_path / "history.jsonl")
    events = [json.loads(line) for line in (tmp_path / "history.jsonl").read_text().splitlines()]
    assert [event["time"] for event in events] == sorted(event["time"] for event in events)
    types = {}
    for event in events:
        types.setdefault(event["process"], []).append(event["type"])
    assert types.pop("nemesis") == ["info"]
    for each in types.values():
        assert each[::2] == ["invoke"] * len(each[1::2])
        assert "invoke" not in each[1::2] and "info" not in each[:-1]
    assert sum(each[-1] == "info" for each in types.values()) == result.in_doubt > 0
