"""The exception hierarchy. Every error that a client can see states whether the command certainly had no
effect.

* `Outcome.DEFINITE`: the command was not executed and never will be, so a retry is safe.
* `Outcome.INDEFINITE`: it may or may not have been executed. Reporting this is always safe.
* `Outcome.EXECUTED`: it was executed, so a retry would apply it twice.
"""

from enum import Enum

HOLDS_SHARED_STATE = False

SHOWN_CHARS_MAX = 40


class Outcome(Enum):
    DEFINITE = "definite"
    INDEFINITE = "indefinite"
    EXECUTED = "executed"


def one_line(text: str) -> str:
    """Return `text` as one line, with whitespace collapsed and control characters replaced by spaces."""
    return "".join(char if char.isprintable() else " " for char in " ".join(text.split()))


def shown(value: object) -> str:
    """Format a value for quoting in an error message: shortened and on one line."""
    if isinstance(value, int) and abs(value) > 1 << 64:
        return "a number that large"
    if isinstance(value, bool):
        return str(value).lower()
    return clipped(one_line(repr(value) if isinstance(value, str) else str(value)))


def clipped(text: str, most: int = SHOWN_CHARS_MAX) -> str:
    return text if len(text) <= most else f"{text[:most]}…"


def counted(number: int, noun: str) -> str:
    return f"{number} {noun}" if number == 1 else f"{number} {noun}s"


class AzimuthError(Exception):
    """The base class of all errors that Azimuth raises deliberately."""


class ConfigError(AzimuthError):
    """An error in the user's configuration or command line, or a request that cannot be carried out. The
    message is one clear line."""


class ServiceError(ConfigError):
    """A failure of a name server, a KMS or the host itself that may pass without a change of the
    configuration. `is_transient` is True if it certainly is an outage, and False if it may also be a wrong
    setting."""

    def __init__(self, message: str, *, is_transient: bool = False) -> None:
        super().__init__(message)
        self.is_transient = is_transient


class NewerFormat(ConfigError):
    """Intact data that a newer release has written. They are never treated as damaged: nothing is repaired,
    moved or deleted. `finding` says what this release does not know."""

    def __init__(self, finding: str) -> None:
        super().__init__(f"{finding}: a newer release of Azimuth wrote this, so upgrade to that release")
        self.finding = finding


class UnsupportedRelease(AzimuthError):
    """A running node is of a release that this one cannot work with. The message may have several lines."""


class LaunchError(AzimuthError):
    """A process failed to start or stop, or an operation on running nodes failed. The message is one line."""


class EngineError(AzimuthError):
    """The engine is missing, too old, or behaves unlike a Redis engine."""


class WalCorrupt(AzimuthError):
    """The write-ahead log (WAL) has damage that an interrupted last write cannot explain. The log cannot be
    trusted, so the node must not vote."""


class WalFailed(AzimuthError):
    """A WAL write or fsync failed. This is fatal: the node stops acknowledging and exits."""


class SnapshotInvalid(AzimuthError):
    """A snapshot is damaged, incomplete or from another cluster, and must not be used. Nothing was
    changed."""


class NotLeader(AzimuthError):
    """A request that needs the Raft leader was made to a node that is not the leader."""


class ReplyError(AzimuthError):
    """An error reply to a Redis client. `outcome` states whether the command may have been executed."""

    outcome = Outcome.DEFINITE
    code = "ERR"

    def __init__(self, text: str = "") -> None:
        super().__init__(text)
        self.text = text

    def resp(self) -> bytes:
        """Return the RESP error line. CR and LF in the text are replaced, so that it cannot inject a second
        reply."""
        clean = self.text.replace("\r", " ").replace("\n", " ")
        # surrogateescape: the text may quote what a client sent, which need not be UTF-8
        return f"-{self.code} {clean}\r\n".encode("utf-8", "surrogateescape")


class Err(ReplyError):
    """A generic error reply (-ERR …)."""


class Moved(ReplyError):
    """The slot lives on another shard or the shard's primary is another node (-MOVED slot host:port)."""

    code = "MOVED"


class TryAgain(ReplyError):
    code = "TRYAGAIN"


class ClusterDown(ReplyError):
    """The shard has no serving primary now (-CLUSTERDOWN …)."""

    code = "CLUSTERDOWN"


class Busy(ReplyError):
    """A script blocks the engine (-BUSY …)."""

    code = "BUSY"


class CrossSlot(ReplyError):
    code = "CROSSSLOT"


class ExecAbort(ReplyError):
    code = "EXECABORT"


class OutOfMemory(ReplyError):
    """The shard has no memory or no disk space for the command (-OOM …)."""

    code = "OOM"


class ReadOnly(ReplyError):
    """A write without a key reached a replica (-READONLY …)."""

    code = "READONLY"


class Loading(ReplyError):
    """This replica's engine is being rebuilt (-LOADING …)."""

    code = "LOADING"


class NoPermission(ReplyError):
    code = "NOPERM"


class NoAuth(ReplyError):
    """The client must log in first (-NOAUTH …)."""

    code = "NOAUTH"


class ClientRefused(ReplyError):
    """A forwarder has not sent the command, because the client is no longer accepted (-REFUSED …). Libraries
    repeat a whole pipeline after the node's own errors, such as WRONGPASS, but after no unknown code."""

    code = "REFUSED"

    @classmethod
    def because(cls, cause: str) -> ClientRefused:
        return cls(f"Not executed, because {cause}")


class InDoubt(ReplyError):
    """The outcome of a write is unknown: it may or may not take effect (-INDOUBT …)."""

    outcome = Outcome.INDEFINITE
    code = "INDOUBT"


class Executed(ReplyError):
    """The command has run and is committed, but its reply is lost (-EXECUTED …). No library retries it."""

    outcome = Outcome.EXECUTED
    code = "EXECUTED"
