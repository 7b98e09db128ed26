"""Conditions that are checked after every event."""

import random

from azimuth.cluster.sim.kernel.conditions import ForAll


def test_condition_agrees_with_checking_every_item():
    rng, values = random.Random(1), [True] * 4
    condition = ForAll(lambda: range(4), values.__getitem__)
    for _ in range(500):
        values[rng.randrange(4)] = rng.random() < 0.7
        assert condition() == all(values)


def test_only_the_last_counterexample_is_checked_while_it_lasts():
    checked = []

    def holds(item):
        checked.append(item)
        return item != 70

    condition = ForAll(lambda: range(100), holds)
    assert not condition()
    checked.clear()
    assert not condition()
    assert checked == [70]
