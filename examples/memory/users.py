"""Users who tell the assistant facts and ask for them again, and what must be true at the end."""

import random
from collections import Counter
from collections.abc import Sequence

from . import app

PROMISE = "every memory that was stored is found by every later search, once, and only for its user"
KEY = "memory:user0:1"
MODULES = "JSON and search"
PAUSE_S = 0.1
THINGS = ("bike", "passport", "guitar", "laptop", "umbrella", "camera", "tent", "kettle")
PLACES = ("attic", "garage", "office", "cellar", "kitchen", "studio", "car", "shed")


def fact(user: int, turn: int) -> str:
    choose = random.Random(f"{user}:{turn}").choice
    return f"note u{user}n{turn}: my {choose(THINGS)} is in the {choose(PLACES)}"


def wrong_answer(user: int, turn: int) -> str:
    """Search for a fact that was stored, and describe what is wrong with the result, or return ""."""
    wanted = fact(user, turn)
    found = app.recall(f"user{user}", wanted)
    if found.count(wanted) != 1:
        return f"user{user} stored {wanted!r}, but a search for it returned {found}"
    if foreign := [text for text in found if not text.startswith(f"note u{user}n")]:
        return f"user{user} was shown {foreign[0]!r}"
    return ""


class Users:
    def __init__(self) -> None:
        self.wrong_answers: list[str] = []

    def visit(self, user: int, turn: int) -> None:
        app.remember(f"user{user}", str(turn), fact(user, turn))
        earlier = random.Random(turn).randint(1, turn)
        self.wrong_answers += filter(None, (wrong_answer(user, turn), wrong_answer(user, earlier)))

    def broken(self, done: Sequence[tuple[int, int]]) -> list[str]:
        found = [*self.wrong_answers, *filter(None, (wrong_answer(user, turn) for user, turn in done))]
        for user, stored in sorted(Counter(user for user, _ in done).items()):
            if (counted := app.count_memories(f"user{user}")) != stored:
                found.append(f"user{user} stored {stored} memories, but the index has {counted}")
        return found
