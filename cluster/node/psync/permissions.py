"""Decides what a user may see of the replication stream, from the user's access string.

The engine checks the right to PSYNC and SYNC, but those commands name no keys, so it would let a user who is
limited to some keys read all of them. A follower therefore also needs the right to read all keys in all
databases. Without the right to all channels it gets the stream with the published messages masked.

Only the root permissions count, not those of selectors.
"""

import re
from functools import lru_cache
from typing import Final, NamedTuple

from azimuth.cluster.access.access_string import split_selectors

_ALL_KEYS: Final = re.compile(r"allkeys|(%w*r[rw]*)?~\*")


class Visibility(NamedTuple):
    """The parts of the replication stream that a user may read."""

    all_keys: bool  # in all databases
    all_channels: bool


@lru_cache(maxsize=256)
def visibility_of(access: str, databases: int) -> Visibility:
    """Evaluate the access string of a user, in a cluster with `databases` databases."""
    all_keys = all_channels = False
    all_databases = True
    for rule in (split_selectors(access.lower().split()) or [[]])[0]:
        if _ALL_KEYS.fullmatch(rule) or rule == "resetkeys":
            all_keys = rule != "resetkeys"
        elif rule in ("allchannels", "&*", "resetchannels"):
            all_channels = rule != "resetchannels"
        elif rule in ("alldbs", "resetdbs"):
            all_databases = rule == "alldbs"
        elif rule.startswith("db="):
            all_databases = set(map(str, range(databases))) <= set(rule.removeprefix("db=").split(","))
    return Visibility(all_keys and all_databases, all_channels)
