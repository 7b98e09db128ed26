"""The form in which pure code sends commands.

A dialogue is a generator. It yields a pipeline, and receives its RESP2 replies, with errors as exceptions.
All its pipelines use one connection, so it is not resumed after that connection has ended.
"""

import re
from collections.abc import Generator, Sequence
from typing import Any, Final

from azimuth.cluster.errors import AzimuthError, ConfigError

type Words = Sequence[bytes]
type Dialogue[Result] = Generator[Sequence[Words], list[Any], Result]

# The error replies that end without a change of the command or of its user.
_TRANSIENT: Final = re.compile(
    r"(MOVED|CLUSTERDOWN|TRYAGAIN|INDOUBT|EXECUTED|LOADING|READONLY|REFUSED|BUSY|OOM)\b"
)


class TryLater(AzimuthError):
    """A transient error reply, whose text is the message. The next dialogue needs a new connection."""


def ask(*commands: Words) -> Dialogue[list[Any]]:
    """Send a pipeline and return its replies. Raises TryLater or ConfigError for its first error reply."""
    replies = yield commands
    for index, reply in enumerate(replies):
        if isinstance(reply, Exception):
            # EXEC names the reason for which it has refused the transaction.
            text = str(reply).removeprefix("EXECABORT Transaction discarded because of: ")
            if _TRANSIENT.match(text):
                raise TryLater(text)
            raise ConfigError(f"the cluster refuses {commands[index][0].decode()} for the stream: {text}")
    return replies


def fields_of(reply: Sequence[Any]) -> dict[bytes, Any]:
    """Return a reply that alternates names and values as a dictionary."""
    return dict(zip(reply[::2], reply[1::2], strict=True))
