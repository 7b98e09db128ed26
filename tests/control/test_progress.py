"""The progress of one step is converted to the progress of the whole operation."""

from azimuth.cluster.control.progress import Part, within


def test_step_reports_overall_progress() -> None:
    heard: list[str] = []
    say = within(heard.append, "0001-002", 2, 9)
    say(Part("waiting for it to catch up", 10, 20))
    [told] = heard
    assert told == "0001-002 (3 of 9): waiting for it to catch up"
    assert isinstance(told, Part) and (told.done, told.total) == (2.5, 9)


def test_done_is_capped_at_total() -> None:
    assert Part("copying", 12, 10).done == 10
