"""Tests of the cursors that a node keeps for FT.AGGREGATE."""

import pytest

from azimuth.cluster.errors import Err, NoPermission
from azimuth.cluster.search.queries import cursors, replies
from azimuth.cluster.search.queries.cursors import Cursors
from azimuth.cluster.search.queries.options import AGGREGATE_OPTIONS, split_options
from azimuth.cluster.search.queries.permissions import KeyAccess
from azimuth.cluster.search.queries.results import Result

ROWS = [[b"n", b"%d" % number] for number in range(5)]


class Node:
    def __init__(self):
        self.now_us = 1000
        self.share_bytes = cursors.CURSOR_BYTES_MAX
        self.cursors = Cursors(lambda: self.now_us, lambda: self.share_bytes)

    def open(self, clauses=b"COUNT 2"):
        (option,) = split_options([b"WITHCURSOR", *clauses.split()], AGGREGATE_OPTIONS)
        result = Result()
        result.total = len(ROWS)
        for row in ROWS:
            result.add(row)
        page = self.cursors.open(option, result, user="ann", prefixes=[b"doc:"], protocol=2)
        return replies.decode(page)

    def ask(self, text, user="ann", keys="~doc:*", protocol=2):
        args, access = f"FT.CURSOR {text}".encode().split(), KeyAccess(user, [[keys]])
        return replies.decode(self.cursors.answer(args, user, protocol, access.check))


@pytest.fixture
def node():
    return Node()


def test_pages_return_each_row_once_and_end_with_cursor_0(node):
    first, number = node.open()
    second, same = node.ask(f"READ idx {number} COUNT 1", protocol=3)
    assert (first, same) == ([5, *ROWS[:2]], number)
    assert second[b"results"] == [{b"extra_attributes": {b"n": b"2"}, b"values": []}]
    assert node.ask(f"read idx {number} count 9") == [[5, *ROWS[3:]], 0]
    with pytest.raises(Err, match="Cursor not found"):
        node.ask(f"READ idx {number}")


def test_cursor_belongs_to_its_user_and_needs_the_right_to_read(node):
    _, number = node.open()
    for action in ("READ", "DEL"):
        with pytest.raises(Err, match="Cursor"):
            node.ask(f"{action} idx {number}", user="bob")
    with pytest.raises(NoPermission):
        node.ask(f"READ idx {number}", keys="~other:*")
    assert node.ask(f"DEL idx {number}") == b"OK"


@pytest.mark.parametrize("action", ["READ", "DEL", "GC"])
def test_unknown_option_is_refused(node, action):
    _, number = node.open()
    with pytest.raises(Err, match="argument"):
        node.ask(f"{action} idx {number} NEW")
    assert node.ask(f"DEL idx {number}") == b"OK"


def test_idle_cursor_expires(node):
    _, number = node.open(b"COUNT 1 MAXIDLE 10")
    node.now_us += 9_000
    node.ask(f"READ idx {number}")
    node.now_us += 11_000
    with pytest.raises(Err, match="It has expired"):
        node.ask(f"READ idx {number}")
    assert node.cursors.held_bytes == 0


@pytest.mark.parametrize("limit", ["fixed", "budget"])
def test_memory_of_cursors_is_limited(node, monkeypatch, limit):
    numbers = [node.open()[1] for _ in range(3)]
    if limit == "fixed":
        monkeypatch.setattr(cursors, "CURSOR_BYTES_MAX", node.cursors.held_bytes)
    else:
        node.share_bytes = node.cursors.held_bytes
    with pytest.raises(Err, match="too many cursors") as refusal:
        node.open()
    assert ("client_memory_bytes_max" in refusal.value.text) == (limit == "budget")
    assert node.open(b"COUNT 5")[1] == 0  # one page needs no cursor
    node.ask(f"DEL idx {numbers[0]}")
    node.ask(f"READ idx {numbers[1]} COUNT 3")
    assert node.open()[1] and node.open()[1]


def test_page_ends_early_if_it_is_too_large_for_the_budget(node):
    _, number = node.open(b"COUNT 1")
    node.share_bytes = 1
    assert node.ask(f"READ idx {number} COUNT 9") == [[5, ROWS[1]], number]
