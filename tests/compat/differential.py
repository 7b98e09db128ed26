"""Sends the same input to a stock Valkey and to a node, and compares their replies.

    python -m tests.compat.differential --minutes 5 --seed 1

A conversation is the input of one client, whole commands or a malformed stream, sent in several pieces before
the client closes its side. Both servers are flushed first and must reply with the same bytes, except for
single replies that match EXCEPTIONS. A difference is retried before it counts, because replies may depend on
time. Prints the number of conversations and the first difference with its input, and then exits with 1.
"""

import argparse
import random
import re
import socket
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from azimuth.cluster.front.protocol.resp import ReplySplitter, encode_command
from tests.e2e.raw import Connection as NodeConnection
from tests.front.fuzz import an_input
from tests.sim.model.test_differential import TEMPLATES, WORDS, without_times
from tests.support.running_cluster import Cluster
from tests.support.stock_engine import StockEngine, stock_engine, valkey_binary

TRIES: Final = 3
TIMEOUT_S: Final = 10.0
BROKEN_PART: Final = 0.4
KEYS: Final = ["{k}1", "{k}2", "{k}3", "{k}3", "other"]
MORE_TEMPLATES: Final = """
SETRANGE K I V|GETRANGE K I I|SETBIT K I I|GETBIT K I|BITCOUNT K|LINSERT K BEFORE M V|LSET K I V|LTRIM K I I
LMOVE K K LEFT RIGHT|LPOS K V|SINTER K K|SUNION K K|SDIFFSTORE K K K|SMOVE K K M|SINTERCARD 2 K K
SINTERCARD I K
ZRANGEBYSCORE K F F|ZRANGEBYLEX K - +|ZCOUNT K F F|ZUNIONSTORE K 2 K K|ZPOPMIN K|ZRANK K M|HSETNX K M V
HINCRBYFLOAT K M F|HMGET K M M|HSTRLEN K M|PFADD K V|PFCOUNT K K|SORT K ALPHA|SORT K|SORT K STORE K|COPY K K
RENAME K K|RENAMENX K K|OBJECT ENCODING K|OBJECT NOSUCH K|TOUCH K K|INCRBYFLOAT K F|BITOP AND K K K|LCS K K
XADD K 1-I f V|XGROUP CREATE K g 0 MKSTREAM|XREADGROUP GROUP g c COUNT 1 STREAMS K >|XACK K g 1-1|XDEL K 1-1
XTRIM K MAXLEN 1|XREAD COUNT 1 STREAMS K 0|XINFO STREAM|XPENDING K g|BLPOP K 0.01|BLPOP K a|BZPOPMIN K 0.01
EVAL return(redis.call('get',KEYS[1])) 1 K|EVAL return{1,'a',false} 0|EVAL return(redis.call('nosuch')) 0
EVAL return(redis.call('set',KEYS[1],ARGV[1])) 1 K V|EVAL x 0|EVAL return(1) I K|EVALSHA 0 0|FCALL f 0
SUBSCRIBE a|SUBSCRIBE a b|UNSUBSCRIBE|PSUBSCRIBE a*|SSUBSCRIBE K|PUBLISH a V|READONLY|READWRITE|ASKING
HELLO 3|HELLO 2|HELLO 3 SETNAME x|AUTH a|AUTH a b|AUTH a b c|RESET|QUIT|CLIENT REPLY OFF|CLIENT REPLY ON
CLIENT REPLY SKIP|CLIENT NO-EVICT ON|CLIENT NO-EVICT x|CLIENT UNBLOCK 99999|CLIENT UNBLOCK x|CLUSTER KEYSLOT K
CLUSTER NOSUCH|CLUSTER COUNTKEYSINSLOT 99999|DUMP K|RESTORE K 0 x|GETEX K PERSIST|SUBSTR K I I
"""


# Allowed differences: the reason, and a pattern for the node's reply.
CLOSES: Final = "more arguments than we take"  # the node then closes the connection
EXCEPTIONS: Final = {
    "it says the way out": rb"-ERR DB index is out of range: ",
    "a command that is refused here, see docs/use/commands.md": rb"-ERR '[^']*' is refused: ",
    "the front answers it, so it cannot be queued": rb"-ERR Command '[^']*' not allowed inside a transaction",
    "two things are wrong, and it names the other one": rb"-ERR Can't execute '[^']*': only ",
    CLOSES: rb"-ERR Protocol error: invalid multibulk length",
}
BLOCKING: Final = re.compile(rb"BLPOP|BZPOP", re.I)
# An idle engine notices a timeout up to 0.1 s late. A client that closes earlier gets no further replies.
BLOCKED_S: Final = 0.25
# The instance-specific parts of HELLO's reply: the client id, and Valkey's Lua module, which need not match.
_HELLO: Final = re.compile(
    rb"(\$2\r\nid\r\n:)\d+(.*?\$7\r\nmodules\r\n)\*[01]\r\n(?:[%*]\d\r\n\$4\r\nname\r\n.*?\*0\r\n)?", re.S
)


def a_conversation(rng: random.Random) -> list[bytes]:
    if rng.random() < BROKEN_PART:  # avoid a byte that Valkey 9.1 drops from inline commands
        return [piece.replace(b"\xff", b"\xfe") for piece in an_input(rng)]
    words = {**WORDS, "K": KEYS}
    templates = [one for line in (TEMPLATES + MORE_TEMPLATES).split("\n") for one in line.split("|") if one]
    commands = []
    for template in rng.choices(templates, k=rng.randint(1, 8)):
        name, *rest = template.split()
        commands.append(
            encode_command(word.encode() for word in (name, *(rng.choice(words.get(w, [w])) for w in rest)))
        )
    data = b"".join(commands)
    cuts = sorted(rng.randrange(len(data) + 1) for _ in range(rng.randrange(4)))
    return [data[low:high] for low, high in zip([0, *cuts], [*cuts, len(data)], strict=True)]


def answers(connection: socket.socket, pieces: Sequence[bytes]) -> bytes:
    """Send `pieces`, close the sending side, and return all bytes received until the server closes."""
    connection.settimeout(TIMEOUT_S)
    found = []
    try:
        for piece in pieces:
            connection.sendall(piece)
        time.sleep(BLOCKED_S * len(BLOCKING.findall(b"".join(pieces))))
        connection.shutdown(socket.SHUT_WR)
    except OSError:
        pass  # the server has already sent an error and closed
    try:
        while data := connection.recv(1 << 16):
            found.append(data)
    except TimeoutError:
        found.append(b"... and did not close the connection")
    except OSError:
        pass
    return b"".join(found)


def replies_in(received: bytes) -> list[bytes]:
    """Split received bytes into replies, normalizing times, client ids and the order of elements."""
    splitter = ReplySplitter()
    try:
        replies = splitter.feed(_HELLO.sub(rb"\1N\2*0\r\n", without_times(received)))
    except Exception:
        return [received]
    return [b"\r\n".join(sorted(reply.split(b"\r\n"))) if reply[:1] in b"*~%" else reply for reply in replies]


def verdict(theirs: Sequence[bytes], ours: Sequence[bytes]) -> str:
    """Return "equal" if the replies match, the reason from EXCEPTIONS if they differ as allowed, and ""
    otherwise."""
    found = "equal"
    for place in range(max(len(theirs), len(ours))):
        here = ours[place] if place < len(ours) else None
        if place < len(theirs) and here == theirs[place]:
            continue
        if here is None:
            return found if found == CLOSES else ""
        why = next((why for why, pattern in EXCEPTIONS.items() if re.match(pattern, here)), "")
        if not why:
            return ""
        found = why
    return found


class Pair:
    """A stock Valkey in cluster mode with all slots, and a cluster of one shard."""

    def __init__(self, stock: StockEngine, cluster: Cluster) -> None:
        self._stock = stock
        self._address = cluster.address(cluster.primary())

    def ask(self, pieces: Sequence[bytes]) -> tuple[bytes, bytes]:
        with self._stock.connect() as stock:
            for command in (b"FLUSHALL", b"SCRIPT FLUSH", b"FUNCTION FLUSH"):
                stock.call(*command.split())
        node = NodeConnection(self._address)
        for words in (("FLUSHALL",), ("SCRIPT", "FLUSH"), ("FUNCTION", "FLUSH")):
            assert node.call(*words) == b"OK"
        node.close()
        with self._stock.connect() as stock, socket.create_connection(self._address) as ours:
            return answers(stock._socket, pieces), answers(ours, pieces)

    def judge(self, pieces: Sequence[bytes]) -> str:
        """Run a conversation on both servers and return its `verdict`. Return "" only if all TRIES attempts
        differ."""
        for _ in range(TRIES):
            theirs, ours = self.ask(pieces)
            if found := verdict(replies_in(theirs), replies_in(ours)):
                return found
        return ""


@contextmanager
def a_pair(directory: Path) -> Iterator[Pair]:
    with stock_engine(valkey_binary(), "--cluster-enabled", "yes") as stock, Cluster(directory) as cluster:
        with stock.connect() as connection:
            assert connection.call(b"CLUSTER", b"ADDSLOTSRANGE", b"0", b"16383") in (b"OK", "OK")
            zone = cluster.launcher.topology.node(cluster.primary()).az
            assert connection.call(b"CONFIG", b"SET", b"availability-zone", zone.encode()) in (b"OK", "OK")
            while b"cluster_state:ok" not in bytes(connection.call(b"CLUSTER", b"INFO")):  # type: ignore[call-overload]
                time.sleep(0.05)
        yield Pair(stock, cluster)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.compat.differential", description=__doc__)
    parser.add_argument("--minutes", type=float, default=1.0)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--keep-going", action="store_true", help="print every difference")
    options = parser.parse_args()
    rng = random.Random(options.seed)
    found: Counter[str] = Counter()
    end = time.monotonic() + options.minutes * 60
    with (
        tempfile.TemporaryDirectory(prefix="azimuth-differ-") as parent,
        a_pair(Path(parent) / "c") as pair,
    ):
        while time.monotonic() < end:
            pieces = a_conversation(rng)
            judged = pair.judge(pieces)
            found[judged or "DIFFERENT"] += 1
            if not judged:
                theirs, ours = pair.ask(pieces)
                print(f"conversation {found.total()} of seed {options.seed}:\n  sent   {pieces!r}")
                print(f"  Valkey {theirs[:2000]!r}\n  node   {ours[:2000]!r}", flush=True)
                if not options.keep_going:
                    break
    print(f"{found.total():,} conversations of seed {options.seed}: {dict(found.most_common())}")
    return 1 if found["DIFFERENT"] else 0


if __name__ == "__main__":
    sys.exit(main())
