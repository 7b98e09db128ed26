"""Decides whether a node's replies match stock Valkey's, and lists the differences that are intended.

The intended differences that matter to programs are described in docs/reference/differences.md, and those of
a router in docs/reference/router.md.
"""

import re
from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Sequence
from typing import Final, NamedTuple

from azimuth.cluster.front.protocol.resp import ReplySplitter, reply_end
from azimuth.cluster.front.session.state_commands import STATE_COMMANDS, command_name
from tests.compat.conversations import CONNECTIONS, Step, Words
from tests.support.command_templates import without_times

EQUAL: Final = "equal"


class Allowed(NamedTuple):
    """An intended difference. The patterns match the beginning of the command's text and of the replies."""

    reason: str
    command: bytes = b""
    stock: bytes = b""
    node: bytes = b""
    diverges: bool = False  # the two sides are in different states afterwards
    is_queued: bool = False  # applies only to an element of the reply to EXEC
    condition: str = ""  # one of those below


KILLS_LINK: Final = "the dialogue has closed the stock replica's connection to its primary"
ROUTER: Final = "a router answers"
SHARDS: Final = "a router with several shards answers"
_STEP_CLOSES: Final = "the node answers a later command of the pipeline with a protocol error"
_HAS_MSETEX: Final = "the transaction has an MSETEX"


def _names(text: str) -> bytes:
    return b"(?:%b)(?: |$)" % b"|".join(name.replace("|", " ").encode() for name in text.split())


_SUCCESS: Final = rb"[^-(]"
_UNORDERED: Final = re.compile(
    _names("keys smembers sinter sunion sdiff hgetall hkeys hvals config|get"), re.I
)
_OF_THIS_SERVER: Final = _names(
    "acl|cat acl|genpass acl|getuser acl|list acl|log acl|users client|id client|info client|list "
    "cluster|help cluster|info cluster|links cluster|myid cluster|myshardid cluster|nodes cluster|shards "
    "cluster|slots "
    "command|count command|docs command|info command|list commandlog|get commandlog|len function|dump "
    "function|stats info lastsave latency lolwut memory module|list role slowlog|get slowlog|len wait waitaof"
)
_OF_THIS_MOMENT: Final = _names(
    "dump expiretime hexpiretime hpexpiretime hpttl httl object|idletime pexpiretime pttl time ttl xinfo "
    "xpending"
)
_RANDOM: Final = _names("hrandfield hscan randomkey scan srandmember sscan zrandmember zscan")
_SPLIT: Final = _names("del exists mget mset touch unlink")
_OF_THE_ROUTER: Final = _names(
    "client|getname client|id client|info client|no-evict client|reply client|setinfo client|setname "
    "discard echo multi ping readonly readwrite select unwatch"
)
_NEEDS_ONE_SHARD: Final = rb"-ERR '[^']*' is refused by a router with several shards: "
_ONE_DATABASE: Final = rb"-ERR DB index is out of range: there is only database 0"
_BEFORE_LOGIN: Final = Allowed(
    "has other words", stock=rb"-ERR Protocol error: unauthenticated", node=rb"-ERR Protocol error"
)
ALLOWED: Final = (
    Allowed("is answered for any user", _OF_THE_ROUTER, rb"-NOPERM ", diverges=True, condition=ROUTER),
    Allowed(
        "is answered for any user", b"EXEC", rb"-EXECABORT .*NOPERM ", rb"-ERR EXEC without", condition=ROUTER
    ),
    Allowed("describes the server", _OF_THIS_SERVER, _SUCCESS, _SUCCESS),
    Allowed("depends on the time", _OF_THIS_MOMENT, _SUCCESS, _SUCCESS),
    Allowed("is random", _RANDOM, _SUCCESS, _SUCCESS),
    Allowed("pops at random", _names("spop"), _SUCCESS, _SUCCESS, diverges=True),
    Allowed("is refused", stock=rb"-ERR unknown command 'REFUSED'", node=rb"-(ERR|NOAUTH) "),
    Allowed("is refused", node=rb"-ERR ('[^']*' (to another database )?is refused: )", diverges=True),
    Allowed("is refused", _names("cluster"), rb"\+QUEUED", rb"-ERR This instance has cluster", diverges=True),
    Allowed("reports NOPERM at EXEC", stock=rb"-NOPERM ", node=rb"\+QUEUED"),
    Allowed("reports NOPERM at EXEC", b"EXEC", rb"-EXECABORT ", rb"-EXECABORT [^:]*: NOPERM "),
    Allowed("names another of two errors", stock=rb"-NOPERM ", node=rb"-(CROSSSLOT|MOVED|READONLY|ERR) "),
    _BEFORE_LOGIN,
    Allowed(  # to route a command, Valkey reads 1.5 keys as 1; the primary then rejects that number
        "names another of two errors",
        rb"(EVAL \S+|SINTERCARD) \d+\.\d",
        rb"-(MOVED|CROSSSLOT) ",
        rb"\+QUEUED|-ERR ",
        diverges=True,
    ),
    Allowed(  # Valkey takes a NUL byte for a known letter
        "refuses NUL in a name",
        rb"CLIENT (KILL|LIST).* (NOT-)?(CAPA|FLAGS) \x00",
        node=rb"-ERR Unknown (capa|flags?) [^\r]*\x00",
        diverges=True,
    ),
    Allowed("has other words", b"WAIT", *[rb"-ERR \w+ cannot be used with replica instances"] * 2),
    Allowed("has other words", b"CLIENT SETINFO", *[rb"-ERR (?i:lib-\w+) cannot contain spaces"] * 2),
    Allowed("names another of two errors", stock=rb"-", node=rb"-ERR Can't execute '[^']*': only "),
    Allowed("names another of two errors", b"CONFIG SET", rb"-", rb"-ERR .* the value is too long"),
    Allowed(
        "refuses NUL in a name", rb"(CLIENT SET|HELLO ).*\x00", node=rb"-ERR .* cannot contain", diverges=True
    ),
    Allowed("changes functions on any node", b"FUNCTION", rb"-READONLY ", diverges=True),
    Allowed("is refused", _names("asking"), rb"\+QUEUED", rb"-ERR This instance has cluster", diverges=True),
    Allowed("names another of two errors", b"EXEC", rb"-EXECABORT ", rb"-EXECABORT .* Can't execute "),
    Allowed("names another of two errors", _names("sort sort_ro"), rb"-", rb"-ERR .* denied in Cluster"),
    Allowed("names another of two errors", b"WAIT", rb"-ERR \w+ cannot be used with replica", rb"-ERR "),
    Allowed("names another of two errors", b"MSETEX", rb"-", rb"-(MOVED|CROSSSLOT) "),
    Allowed("has other words", _names("publish restore-asking"), rb"-NOPERM ", rb"-NOPERM "),
    Allowed(
        "needs the primary", _names("eval evalsha fcall spublish"), node=rb"-(READONLY|MOVED) ", diverges=True
    ),
    Allowed("needs the primary", b"EXEC", rb"\*", rb"-(READONLY|MOVED) ", diverges=True),
    Allowed("subscribes in a transaction", b"SSUBSCRIBE", rb"-ERR SSUBSCRIBE isn't allowed", diverges=True),
    Allowed("is refused", b"CLIENT TRACKING", node=rb"-ERR REDIRECT is not supported inside", diverges=True),
    Allowed(
        "cannot be queued", b"CLIENT REPLY", rb"\+QUEUED", rb"-ERR Command '[^']*' not allowed", diverges=True
    ),
    Allowed("needs the primary", _names("ssubscribe sunsubscribe"), rb"\+QUEUED", rb"-MOVED ", diverges=True),
    Allowed("exceeds a limit", node=rb"-ERR [^\r]* exceeds \d+ bytes", diverges=True),
    Allowed("reports NOPERM at EXEC", b"EXEC", rb"-EXECABORT ", rb"-CROSSSLOT "),
    Allowed("has other words", b"CLIENT (KILL|LIST)", rb"-ERR (NOT-)?DB ", rb"-ERR DB "),
    Allowed("runs AUTH last in a transaction", stock=rb"-NOPERM ACLs rules changed between", diverges=True),
    Allowed("has other words", stock=rb"\(closed\)", node=rb"-ERR Protocol error"),
    Allowed("has other words", b"CLIENT SETINFO", *[rb"-ERR Unrecognized option "] * 2),
    Allowed("has other words", b"CLUSTER", *[rb"-ERR Unknown node "] * 2),
    Allowed("has other words", b"SELECT", rb"-ERR value is out of range", rb"-ERR DB index is out of range"),
    Allowed("checks the slots of MSETEX", b"MSETEX", rb":", rb"-(CROSSSLOT|MOVED) ", diverges=True),
    Allowed("checks the slots of MSETEX", b"MSETEX", rb"\+QUEUED", rb"-CROSSSLOT ", diverges=True),
    Allowed(
        "checks the slots of MSETEX", b"EXEC", node=rb"-CROSSSLOT ", diverges=True, condition=_HAS_MSETEX
    ),
    Allowed("limits input after RESET", stock=rb"-NOAUTH ", node=rb"-ERR Protocol error", diverges=True),
    Allowed("omits the default user", rb"ACL GETUSER default$", rb"[*%]", rb"\$-1|_"),
    Allowed(
        "omits the default user", b"CLIENT (KILL|LIST)", node=rb"-ERR No such user 'default'", diverges=True
    ),
    Allowed("needs the primary", b"PFCOUNT", rb"\+QUEUED", rb"-MOVED ", diverges=True),
    Allowed("reports READONLY at EXEC", stock=rb"-READONLY ", node=rb"\+QUEUED"),
    Allowed("reports READONLY at EXEC", b"EXEC", rb"-EXECABORT ", rb"-(READONLY|MOVED) "),
    Allowed("has fewer parameters", rb"CONFIG GET .*[*?\[]", _SUCCESS, _SUCCESS),
    Allowed("is refused", b"SORT", rb"\+QUEUED", rb"-ERR .* denied in Cluster", diverges=True),
    Allowed("has other words", b"CLIENT (KILL|LIST)", *[rb"-ERR Unknown (capa|flags?|client type) "] * 2),
    Allowed("names another of two errors", b"ACL DRYRUN", rb"-ERR User .* not found", rb"-ERR Command "),
    Allowed("runs PING last in a transaction", b"PING", rb"[+$]", rb"\*2\r\n\$4\r\npong", is_queued=True),
    Allowed("runs PING last in a transaction", b"PING", rb"\*2\r\n\$4\r\npong", rb"[+$]", is_queued=True),
    *(  # Valkey's connection between primary and replica is a client
        Allowed(
            "has no client for a replica",
            b"CLIENT KILL",
            b":%d\r" % (n + 1),
            b":%d\r" % n,
            condition=KILLS_LINK,
        )
        for n in range(CONNECTIONS + 1)
    ),
    Allowed(  # Valkey discards these replies when a client without a login sends too much
        "answers before it closes", stock=rb"\(closed\)", node=rb"[^(]", diverges=True, condition=_STEP_CLOSES
    ),
    Allowed("names the way out", stock=rb"-ERR ", node=rb"-ERR DB index is out of range: "),
    Allowed("checks a login at once", b"AUTH|HELLO", rb"\+QUEUED", rb"-", diverges=True, condition=ROUTER),
    Allowed("names another of two errors", stock=rb"-ERR Can't execute '", node=rb"-", condition=ROUTER),
    Allowed(
        "names another of two errors",
        b"CLIENT (KILL|LIST)",
        rb"-ERR No such user",
        rb"-ERR ",
        condition=ROUTER,
    ),
    Allowed(
        "needs one slot", stock=rb"-ERR unknown command 'REFUSED'", node=rb"-CROSSSLOT ", condition=SHARDS
    ),
    Allowed("needs one slot", stock=rb"\+QUEUED", node=rb"-CROSSSLOT ", diverges=True, condition=SHARDS),
    Allowed("needs one slot", _names("exec watch"), node=rb"-CROSSSLOT ", diverges=True, condition=SHARDS),
    Allowed("needs one slot", b"SORT", node=rb"-ERR .* denied in Cluster", diverges=True, condition=SHARDS),
    Allowed("has one database", node=_ONE_DATABASE, diverges=True, condition=SHARDS),
)
# Intended differences in streams, where a reply's command is not known: the reason and the node's reply.
_CLOSES: Final = "more arguments than a node takes"  # the node then closes the connection
_NO_CLUSTER: Final = b"-ERR This instance has cluster support disabled"
_ALLOWED_IN_STREAMS: Final = {
    "names the way out": rb"-ERR DB index is out of range: ",
    "is refused": rb"-ERR '[^']*' is refused: ",
    "cannot be queued": rb"-ERR Command '[^']*' not allowed inside a transaction",
    "names another of two errors": rb"-ERR Can't execute '[^']*': only ",
    "needs the primary": rb"-READONLY ",
    _CLOSES: rb"-ERR Protocol error: invalid multibulk length",
}
# The parts of HELLO's reply that describe the instance: the client id, the modules and the zone.
_HELLO: Final = re.compile(
    rb"[*%]\d+(\r\n\$6\r\nserver\r\n.*?\$2\r\nid\r\n:)\d+(.*?\$7\r\nmodules\r\n)\*[01]\r\n"
    rb"(?:[%*]\d\r\n\$4\r\nname\r\n.*?\*0\r\n)?(?:\$17\r\navailability_zone\r\n\$\d+\r\n[^\r]*\r\n)?",
    re.S,
)
_MOVED_TO: Final = re.compile(rb"(MOVED \d+) [\d.]+:\d+")


def is_refused_for_shards(command: Words, reply: bytes) -> bool:
    """Return whether a router with several shards has refused `command`, and has changed no state.

    A command that the router must split does not count.
    """
    if reply.startswith(b"-CROSSSLOT "):
        return not re.match(b"%b|%b" % (_SPLIT, _names("exec watch")), command[0], re.I)
    return bool(re.match(_NEEDS_ONE_SHARD, reply))


def _normalized(reply: bytes) -> bytes:
    """Remove what describes the instance from a reply: times, addresses and the details in HELLO."""
    return _MOVED_TO.sub(rb"\1", _HELLO.sub(rb"*0\1N\2", without_times(reply)))


class Difference(NamedTuple):
    command: Words
    stock: bytes
    node: bytes


class DialogueComparison:
    """The comparison of one dialogue. `outcomes` counts the replies that were equal, or differed for each
    allowed reason. `difference` is the first other one."""

    def __init__(
        self,
        steps: Sequence[Step],
        stock: Sequence[Sequence[bytes]],
        node: Sequence[Sequence[bytes]],
        *,
        conditions: Collection[str] = (),
    ) -> None:
        """Compare the replies of each step. `conditions` may hold `KILLS_LINK`, `ROUTER` and `SHARDS`."""
        self.outcomes = Counter[str]()
        self.difference: Difference | None = None
        self._has_diverged = False
        self._queued = defaultdict[int, list[Words]](list)
        self._redirected = set[int]()  # the connections that have got MOVED since their last MULTI
        self._subscribed = set[int]()
        for step, *replies in zip(steps, stock, node, strict=True):
            closes = any(reply.startswith(b"-ERR Protocol error") for reply in replies[1])
            self._conditions = {"": True, _STEP_CLOSES: closes} | dict.fromkeys(conditions, True)
            for command, theirs, ours in zip(step.commands, *replies, strict=True):
                self._compare_on(step.connection, command, theirs, ours)
                if self.difference is not None:
                    return

    def _compare_on(self, connection: int, command: Words, stock: bytes, node: bytes) -> None:
        name, queued = command[0].lower(), self._queued[connection]
        self._conditions[_HAS_MSETEX] = any(words[0].lower() == b"msetex" for words in queued)
        if self._has_diverged:
            self.outcomes["follows a divergence"] += 1
            if node == b"(no reply)":
                self.difference = Difference(command, stock, node)
        elif name == b"exec" and stock[:1] == b"*" and stock.split(b"\r\n")[0] == node.split(b"\r\n")[0]:
            if stock.startswith(b"*-1"):
                self._compare(command, stock, node)
                return
            for inner, theirs, ours in zip(queued, _elements(stock), _elements(node), strict=True):
                if self.difference is None and not self._has_diverged:
                    self._compare(inner, theirs, ours, is_queued=True)
                    # The node runs HELLO last, so the following replies may be in the other protocol.
                    self._has_diverged |= inner[0].lower() == b"hello"
        else:
            self._compare(command, stock, node)
        if name in (b"subscribe", b"psubscribe", b"ssubscribe") and node[:1] != b"-":
            self._subscribed.add(connection)
        elif name in (b"auth", b"hello") and len(command) > 2 and connection in self._subscribed:
            self._has_diverged = True  # the node closes the connection if the new user may not subscribe
        if node.startswith(b"-MOVED "):
            self._redirected.add(connection)
        elif name == b"exec" and node[:1] == b"-" and connection in self._redirected:
            # The node closes the connection if the transaction would have changed its state (errors.md).
            self._has_diverged |= any(command_name(words) in STATE_COMMANDS for words in queued)
        if name == b"multi" and stock == b"+OK\r\n":
            queued.clear()
            self._redirected.discard(connection)
        elif stock == b"+QUEUED\r\n":
            queued.append(command)

    def _compare(self, command: Words, stock: bytes, node: bytes, *, is_queued: bool = False) -> None:
        text = b" ".join(word[:100] for word in command)
        theirs, ours = _normalized(stock), _normalized(node)
        if theirs == ours or (_UNORDERED.match(text) and _in_any_order(theirs) == _in_any_order(ours)):
            self.outcomes[EQUAL] += 1
            return
        for allowed in ALLOWED:
            if (allowed.is_queued and not is_queued) or not self._conditions.get(allowed.condition):
                continue
            matches_replies = re.match(allowed.stock, stock) and re.match(allowed.node, node)
            if matches_replies and re.match(allowed.command, text, re.I | re.S):
                self.outcomes[allowed.reason] += 1
                self._has_diverged = allowed.diverges
                return
        self.difference = Difference(command, stock, node)


def _elements(array: bytes) -> Iterator[bytes]:
    """Yield the first elements of an array reply, as many as its header says."""
    position = array.index(b"\r\n") + 2
    for _ in range(int(array[1 : position - 2])):
        end = reply_end(array, position)
        yield array[position:end]
        position = end


def _in_any_order(reply: bytes) -> bytes:
    return b"\r\n".join(sorted(reply.split(b"\r\n"))) if reply[:1] in b"*~%" else reply


def compare_streams(stock: bytes, node: bytes, conditions: Collection[str] = ()) -> str:
    """Compare all bytes that the two sides sent on one connection. Returns EQUAL, the reason for an allowed
    difference, or "" for any other difference."""
    theirs, ours = _replies_in(stock), _replies_in(node)
    found = EQUAL
    for place in range(max(len(theirs), len(ours))):
        if place >= len(ours):
            return found if found == _CLOSES else ""
        if place >= len(theirs) or ours[place] != theirs[place]:
            if theirs[place : place + 1] == [b"+QUEUED\r\n"] and ours[place].startswith(_NO_CLUSTER):
                return "is refused"  # so the node aborts the transaction, and the data diverges
            if SHARDS in conditions and re.match(
                b"-CROSSSLOT |%b|%b" % (_NEEDS_ONE_SHARD, _ONE_DATABASE), ours[place]
            ):
                return "needs one shard"  # the data diverges
            rest = b"".join(theirs[place:])
            if re.match(_BEFORE_LOGIN.stock, rest) and re.match(_BEFORE_LOGIN.node, ours[place]):
                return _BEFORE_LOGIN.reason if place + 1 == len(ours) else ""
            reasons = (why for why, pattern in _ALLOWED_IN_STREAMS.items() if re.match(pattern, ours[place]))
            if not (found := next(reasons, "")):
                break
    return found


def _replies_in(received: bytes) -> list[bytes]:
    try:
        return [_in_any_order(_normalized(reply)) for reply in ReplySplitter().feed(received)]
    except Exception:
        return [received]
