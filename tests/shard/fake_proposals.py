"""A recorder of the entries that a batcher proposes."""

from azimuth.cluster.types import Index, Term

T = Term(1)


class Proposals:
    def __init__(self) -> None:
        self.payloads: list[bytes] = []
        self.accept = True

    def __call__(self, payload: bytes) -> Index | None:
        if not self.accept:
            return None
        self.payloads.append(payload)
        return Index(len(self.payloads))
