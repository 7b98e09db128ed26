"""The atheris target for the peer port's `MessageStream`. Its arguments are libFuzzer's."""

import io
import random
import sys

import atheris

with atheris.instrument_imports(include=["h2", "azimuth.cluster.runtime.net.grpc_stream"]):
    from tests.fuzz.peer_port import check_stream


class InputChoices(random.Random):
    """A source of random numbers that reads them from the fuzzer's input, and then returns zeros."""

    def __init__(self, data: bytes) -> None:
        super().__init__()
        self._input = io.BytesIO(data)

    def getrandbits(self, count: int) -> int:
        return int.from_bytes(self._input.read((count + 7) // 8), "little") & ((1 << count) - 1)


if __name__ == "__main__":
    atheris.Setup(sys.argv, lambda data: check_stream(InputChoices(data)))
    atheris.Fuzz()
