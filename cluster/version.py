"""The version number with which nodes and routers decide whether they can work together.

1. Each release has its own number. A node sends it in its handshake, in its status and in its reports.
2. A release works with the previous one, so that a cluster can be upgraded while it serves. It refuses older
   peers. It accepts newer ones, which decide for themselves.
3. A shard may write a new storage format once its log records that all members have the version of that
   format (node/shard_version.py).

What only the previous release needs is in previous_release.py.
"""

from typing import Final

VERSION: Final = 8
OLDEST_VERSION: Final = 7  # of a peer
OLDEST_RELEASE: Final = "0.7.0"


def too_old(subject: str) -> str:
    """Return the cause and the way out for a peer whose version is below `OLDEST_VERSION`."""
    return (
        f"{subject} runs a release before {OLDEST_RELEASE}, which cannot work with this one: stop all nodes "
        "and routers, install this release everywhere, and start them again"
    )
