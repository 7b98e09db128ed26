"""What `azimuth changes` reports while it waits for a cluster."""

from types import SimpleNamespace

from azimuth.cli.changes.feed import reported_batches


def test_outage_and_its_end_are_each_reported_once(capsys) -> None:
    def batches(until):
        for reason in ("", "node 1: refused", "node 2: refused", "", ""):
            feed.unreachable = reason
            yield []

    feed = SimpleNamespace(unreachable="", batches=batches)
    assert len(list(reported_batches(feed, None))) == 5
    assert capsys.readouterr().err.splitlines() == [
        "azimuth: waiting, because no node of the cluster answers (node 1: refused)",
        "azimuth: the cluster answers again",
    ]
