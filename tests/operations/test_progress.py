"""The progress of one step is converted to the progress of the whole operation."""

from azimuth.cluster.operations.progress import Part, within


def test_step_reports_overall_progress() -> None:
    received: list[str] = []
    say = within(received.append, "0001-002", 2, 9)
    say(Part("waiting for it to catch up", 10, 20))
    [report] = received
    assert report == "0001-002 (3 of 9): waiting for it to catch up"
    assert isinstance(report, Part) and (report.done, report.total) == (2.5, 9)


def test_done_is_capped_at_total() -> None:
    assert Part("copying", 12, 10).done == 10
