"""Has an engine scan its keys again for the indexes that may lack documents, before it becomes primary.

After FT.CREATE, FT.ALTER or FT.SYNUPDATE, RediSearch scans the keys in the background, and skips the keys and
hash fields whose expiry time has passed. A replica that replays such a command late may skip keys that a
later command of the log renews, and a renewal indexes nothing. Once the engine has the whole log, all expiry
times are final.

The scan runs only in that engine, so it is in no log. The only command that starts one without changing the
schema is FT.SYNUPDATE. Its synonym, `RESCAN_MARK`, matches no word and is hidden from clients.
"""

from collections.abc import Sequence
from typing import Final

from azimuth.cluster.lua_files import load_lua
from azimuth.cluster.search.queries import replies
from azimuth.cluster.search.queries.definitions import RECORDS, RESCAN_MARK
from azimuth.cluster.search.queries.plan import Plan, Words, only_reply

_RESCAN: Final = load_lua(__file__, "lua/rescan.lua", RECORDS=RECORDS)
# For one transaction on a replica, which keeps clients' commands out while the engine is writable.
COMMANDS_TO_RESCAN: Final[Sequence[Words]] = (
    (b"CONFIG", b"SET", b"replica-read-only", b"no"),
    (b"EVAL", _RESCAN, b"0", RESCAN_MARK),
    (b"CONFIG", b"SET", b"replica-read-only", b"yes"),
)


def plan_synonyms(args: Sequence[bytes], protocol: int) -> Plan:
    """Plan FT.SYNDUMP, whose reply must not show the synonym that a rescan has added."""

    def merge(shard_replies: Sequence[bytes]) -> bytes:
        reply = only_reply(shard_replies)
        if RESCAN_MARK not in reply:
            return reply
        groups = replies.as_map(replies.decode(reply))
        return replies.encode({term: ids for term, ids in groups.items() if term != RESCAN_MARK}, protocol)

    return Plan(tuple(args), merge)
