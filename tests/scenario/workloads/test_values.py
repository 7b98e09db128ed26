"""Sized values: a history holds only their labels, and every damaged value is a violation."""

import random

import pytest

from azimuth.cluster.scenario.checkers import check_history
from azimuth.cluster.scenario.workloads.kinds import KINDS, UNSIZED_KINDS
from azimuth.cluster.scenario.workloads.values import SizeChooser, ValueSizes, abbreviate, expand, token_of
from azimuth.cluster.sim.kernel.config import SimConfig, WorkloadConfig
from azimuth.cluster.sim.model.engine import ModelEngine
from azimuth.cluster.sim.simulation import Simulation

pytestmark = pytest.mark.nightly

LABEL = "v12:[200000]"
VALUE = expand(LABEL)
OTHER = expand("v13:[200000]")
DAMAGED = {
    "cut": VALUE[:-1],
    "cut to its label": LABEL.encode(),
    "cut to its token": b"v12",
    "cut at its start": VALUE[1:],
    "extended": VALUE + b"\0",
    "doubled": VALUE * 2,
    "one byte changed": VALUE[:150_000] + bytes([VALUE[150_000] ^ 1]) + VALUE[150_001:],
    "zeroed sector": VALUE[:4096] + bytes(512) + VALUE[4608:],
    "blocks swapped": VALUE[:65536] + VALUE[131072:196608] + VALUE[65536:131072] + VALUE[196608:],
    "mixed": VALUE[:16384] + OTHER[16384:],
}


@pytest.mark.parametrize("size", [12, 13, 100, 65_521, 65_533, 65_534, 3 << 20])
def test_value_has_its_size_and_is_abbreviated_to_its_label(size):
    label = SizeChooser(ValueSizes((size,)), random.Random(1)).label("w1-a-7")
    value = expand(label)
    assert (len(value), abbreviate(value), token_of(value)) == (size, label, "w1-a-7")
    assert b"v" not in value, "the invariants would take it for a token"


@pytest.mark.parametrize("damage", DAMAGED)
def test_damaged_value_is_recorded_as_another_short_text(damage):
    text = abbreviate(DAMAGED[damage])
    assert text != LABEL
    assert len(text) < 500


def test_text_of_a_damaged_value_names_the_position():
    assert abbreviate(DAMAGED["cut"]) == f"{LABEL} cut at byte 199999"
    assert abbreviate(DAMAGED["one byte changed"]) == f"{LABEL} wrong at byte 150000"


def test_size_below_the_label_gives_the_token_and_only_zero_gives_an_empty_value():
    assert SizeChooser(ValueSizes((0,)), random.Random(1)).label("v1") == "v1"
    assert SizeChooser(ValueSizes((0,)), random.Random(1)).label("v1", may_be_empty=True) == ""
    assert SizeChooser(ValueSizes((5,)), random.Random(1)).label("v1", may_be_empty=True) == "v1"


def test_no_more_values_are_sized_than_the_limit_allows():
    chooser = SizeChooser(ValueSizes((100,), percent=50, count_max=3), random.Random(1))
    assert [chooser.label("v1") for _ in range(100)].count("v1:[100]") == 3


def run_with_sizes(kinds, choices=(0, 300, 20_000)):
    sizes = ValueSizes(choices)
    workloads = tuple(WorkloadConfig(kind, 2, 40.0, keys=1, sizes=sizes) for kind in kinds)
    return Simulation(SimConfig(seed=1, shards=1, duration_us=700_000, workloads=workloads)).run()


def test_every_workload_passes_with_sized_values_and_records_only_labels():
    kinds = [kind for kind in KINDS if kind not in UNSIZED_KINDS]
    outcome = run_with_sizes(kinds)
    assert outcome.violations == []
    assert {op.workload for op in outcome.history if ":[20000]" in str(op.argument)} == set(kinds)
    assert max(len(str((op.argument, op.reply))) for op in outcome.history) < 2_000
    assert any(op.workload == "small" and op.argument == "" for op in outcome.history)


def test_every_workload_with_a_checker_finds_a_changed_byte_in_the_replies(monkeypatch):
    open_lane = ModelEngine.open_lane

    def open_faulty_lane(engine, on_data, *others, **options):
        def change_last_bytes(data):
            end = data.find(b":[20000]") + 19_000
            on_data(data if end < 19_000 else data[:end] + bytes([data[end] ^ 1]) + data[end + 1 :])

        return open_lane(engine, change_last_bytes, *others, **options)

    monkeypatch.setattr(ModelEngine, "open_lane", open_faulty_lane)
    kinds = [kind for kind in KINDS if kind not in (*UNSIZED_KINDS, "effects")]
    history = run_with_sizes(kinds, (20_000,)).history  # so that every reply with a value is changed
    shown = {op.workload for op in history if "wrong at byte" in str(op.reply)}
    found = {kind for kind in kinds if check_history([op for op in history if op.workload == kind])}
    assert found == shown
    assert len(found) >= len(kinds) - 2
