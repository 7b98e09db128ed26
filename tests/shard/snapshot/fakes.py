"""Fakes for the snapshot job and its manager."""

from azimuth.cluster.types import NullLog


class Marks(NullLog):
    def __init__(self) -> None:
        self.errors: list[str] = []

    def error(self, event: str, **fields: object) -> None:
        self.errors.append(event)
