"""Nodes and routers answer like stock Valkey, and survive random clients in a failover
(tests/compat/differential.py)."""

from pathlib import Path

import pytest

from azimuth.cluster import native
from tests.compat.comparison import EQUAL
from tests.compat.differential import ROUND, Run
from tests.compat.disruptions import problems
from tests.compat.servers import a_pair
from tests.e2e.router_metrics import samples

CONVERSATIONS = [*range(30), *range(ROUND - 20, ROUND)]  # with users, and without

pytestmark = pytest.mark.e2e


@pytest.mark.feature("reference/differences")
@pytest.mark.parametrize("is_plain", [False, True], ids=["cluster", "plain"])
def test_nodes_answer_as_a_stock_valkey_does(tmp_path: Path, is_plain: bool) -> None:
    is_native = native.core is not None
    with a_pair(tmp_path / "c", is_plain=is_plain, is_native=is_native) as pair:
        run = Run(pair, f"1/{'plain' if is_plain else 'cluster'}-native")
        for number in CONVERSATIONS:
            assert run.converse(number) == ""
        assert run.disrupt("failover", ROUND) == ""
    assert run.outcomes[EQUAL] > run.outcomes.total() * 0.6, "most replies must really be compared"


@pytest.mark.feature("reference/router")
@pytest.mark.parametrize("is_plain", [False, True], ids=["cluster", "plain"])
def test_router_answers_as_a_standalone_valkey_does(tmp_path: Path, is_plain: bool) -> None:
    is_native = native.core is not None
    with a_pair(tmp_path / "c", is_plain=is_plain, is_native=is_native, has_router=True) as pair:
        run = Run(pair, f"1/{'plain' if is_plain else 'cluster'}-router-native")
        for number in CONVERSATIONS[::2]:
            assert run.converse(number) == ""
        assert problems(pair) == []
    assert run.outcomes[EQUAL] > run.outcomes.total() * 0.6, "most replies must really be compared"


@pytest.mark.skipif(native.core is None, reason="the native path is not built")
@pytest.mark.parametrize("kind", ["plain", "cluster"])
def test_router_that_reads_in_its_zone_answers_as_a_standalone_valkey_does(tmp_path: Path, kind: str) -> None:
    with a_pair(
        tmp_path / "c", is_plain=kind == "plain", is_native=True, has_router=True, reads_in_zone=True
    ) as pair:
        run = Run(pair, f"1/{kind}-zone-router-native")
        for number in CONVERSATIONS[::2]:
            assert run.converse(number) == ""
        assert problems(pair) == []
        assert samples(pair.router, "reads_total")[pair.zone] > 0
    assert run.outcomes["comparisons of orders"] > 0
    assert run.outcomes[EQUAL] > run.outcomes.total() * 0.6, "most replies must really be compared"
