"""The rule for slow components, the probes' encoding, and the backoff of automatic failovers."""

import msgpack
import pytest

from azimuth.cluster.node.backoff import Backoff
from azimuth.cluster.node.health.probes import Probe, Report, decode_probe
from azimuth.cluster.node.health.slowness import Sample, SlownessDetector

ROUNDS = {
    "s": (Sample(100), 10),  # slow
    ".": (Sample(10), 10),
    "f": (Sample(50), 1),  # much worse than the others, but not above the floor
    "a": (Sample(100), 25),  # the others are not much better
    "l": (Sample(100, explained_us=60), 1),  # load
    "-": (None, 10),
    "?": (Sample(100), None),
}


@pytest.mark.parametrize(
    ("rounds", "states"),
    [
        ("sssss.....", "???SSSSS.."),
        ("s.s.s.s.", "?.?.?.?."),
        ("ss.sss", "?????S"),
        ("ffffaaaallll", "............"),
        ("????", "...."),
        ("ssss-?-?", "???SSSSS"),
    ],
)
def test_component_is_suspect_at_once_and_slow_after_some_rounds(rounds, states):
    detector, seen = SlownessDetector(floor_us=50), ""
    for letter in rounds:
        detector.add(*ROUNDS[letter])
        seen += "S" if detector.is_slow else "?" if detector.is_suspect else "."
    assert seen == states


def test_probe_of_a_later_release_is_decoded():
    probe = Probe(True, 5, 7, Report({"disk": 3, "memory": 1}, True, False, 2, 9))
    assert decode_probe(probe.encode()) == probe
    assert decode_probe(msgpack.packb([*probe[:3], [*probe.report, "more"], "more"])) == probe


@pytest.mark.parametrize(
    "body", [b"", b"\xc1", msgpack.packb([True, 1, 1, [{"disk": ""}, True, True, 0, 0]])]
)
def test_malformed_probe_is_refused(body):
    with pytest.raises(ValueError):
        decode_probe(body)


def test_backoff_doubles_up_to_its_limit_and_resets_after_a_quiet_time():
    backoff, factors = Backoff(wait_us=10, factor_max=4), []
    for now_us in (1000, 1010, 1020, 1030, 1111, 1112):
        factors.append(backoff.factor(now_us))
        backoff.on_attempt(now_us)
    assert factors == [1, 2, 4, 4, 1, 2]
