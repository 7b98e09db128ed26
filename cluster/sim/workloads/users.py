"""The users of a test cluster, simulated or real."""

import hashlib
from typing import Final

from azimuth.cluster.shard.acl import Access, User

WRITER: Final = "writer"  # every client logs in as this user
READER: Final = "reader"  # may not write
PASSWORD: Final = "password-of-a-test-cluster"

_PASSWORDS: Final = (hashlib.sha256(PASSWORD.encode()).hexdigest(),)
ACCESS: Final = Access(
    version=1,
    users={
        WRITER: User(WRITER, "~* &* +@all", _PASSWORDS),
        READER: User(READER, "~* &* +@all -@write", _PASSWORDS),
    },
)
