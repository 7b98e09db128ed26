"""Long work says how far it is, also as a whole while it speaks of a part."""

from azimuth.cluster.control.progress import Part, within


def test_a_step_of_several_tells_how_far_the_whole_is() -> None:
    heard: list[str] = []
    say = within(heard.append, "0001-002", 2, 9)
    say(Part("waiting for it to catch up", 10, 20))
    [told] = heard
    assert told == "0001-002 (3 of 9): waiting for it to catch up"
    assert isinstance(told, Part) and (told.done, told.total) == (2.5, 9)


def test_no_step_has_done_more_than_all() -> None:
    assert Part("copying", 12, 10).done == 10
