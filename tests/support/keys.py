"""Encryption keys for tests, derived deterministically from a seed."""

import random

from azimuth.cluster.wal.encryption import KEY_BYTES, FileKeys


def file_keys(seed: int = 1) -> FileKeys:
    rng = random.Random(seed)
    return FileKeys(rng.randbytes(KEY_BYTES), rng.randbytes)
