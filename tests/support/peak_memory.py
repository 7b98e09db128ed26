"""The peak resident memory of a process (VmHWM), as Linux records it."""

import re
from pathlib import Path


def peak_bytes(pid: int) -> int:
    """Return the highest resident memory of the process since its start or the last `reset_peak`."""
    found = re.search(r"VmHWM:\s*(\d+) kB", Path(f"/proc/{pid}/status").read_text("ascii"))
    assert found is not None, "the process has exited"
    return int(found[1]) << 10


def reset_peak(pid: int) -> None:
    """Lower the recorded peak of the process to its current resident memory."""
    Path(f"/proc/{pid}/clear_refs").write_text("5", "ascii")
