"""Random input for tests that compare the native path with the Python path.

A stream consists of *fragments*, such as one command or one transaction. Each client has its own keys, so its
replies depend neither on other clients nor on timing.
"""

import hashlib
import random

from azimuth.cluster.scenario.workloads.users import PASSWORD, READER, WRITER
from azimuth.cluster.sim.model.scripts import NUMBERED, NUMBERED_DIGEST

# In these commands, K and L are keys of one slot, X is a key of another slot, Q is a list, and N is a number.
READS = (
    "GET K",
    "get K",
    "STRLEN K",
    "EXISTS K L",
    "LRANGE K N N",
    "HGETALL K",
    "ZSCORE K N",
    "TYPE K",
    "LLEN Q",
)
WRITES = (
    "SET K N",
    "SeT K N",
    "INCR K",
    "DEL K L",
    "MSET K N L N",
    "RPUSH K N",
    "HSET K N N",
    "ZADD K N N",
    "RPUSH Q N",
)
WRITES += ("SET K N GET", "EXPIREAT K 4102444800", "PUBLISH unheard N", "SPUBLISH K N", "SADD K 1", "SPOP K")
BLOCKING = ("BLPOP Q 0.002", "blpop K Q 0.002", "BLPOP Q -1", "BLPOP Q soon")
INVALID = (
    "GET K L",
    "GOT K",
    "SET K",
    "DEL K X",
    "BLPOP Q X 1",
    "EVALSHA x",
    "EXEC",
    "DISCARD",
    "WATCH",
    "MULTI 1",
)
CONTROL = ("PING", "ECHO K", "UNWATCH", "CLIENT GETNAME", "CLIENT SETNAME name", "CLIENT REPLY SKIP")
# What client libraries send by themselves. The native path repeats Python's replies to most of these.
HANDSHAKE = ("PING", "PING", "ping N", "PING N N", "SELECT 0", "CLIENT SETNAME N", "CLIENT GETNAME")
HANDSHAKE += ("CLIENT SETINFO LIB-NAME N", "CLIENT SETINFO other N", "CLIENT SETNAME K")
STATE = ("HELLO 3", "HELLO 2", "SELECT 0", "SELECT 1", "SELECT 99", "RESET", "CLIENT CAPA indoubt")
# Only a real engine has these. A client changes only its own keys, so with NOLOOP it gets no invalidations,
# whose place among the node's own replies would depend on timing.
SETTINGS = ("CLIENT TRACKING ON NOLOOP",) * 3 + ("CLIENT TRACKING OFF", "CLIENT TRACKINGINFO")
SETTINGS += ("CLIENT NO-TOUCH ON", "CLIENT NO-TOUCH OFF")
RAW = (b"PING\r\n", b"*0\r\n", b"\r\n", b"multi\r\n", b"exec\r\n")
BROKEN = (b"*2\r\n$3\r\nGET\r\n$x\r\n", b"*1\r\n$4\r\nPINGPING\r\n", b"*-5x\r\n")

# Commands that only a real engine has. S is a stream with the group g, and Z is a sorted set.
MORE_READS = (
    "MGET K L",
    "SINTERCARD 2 K L",
    "ZUNION 2 Z K WITHSCORES",
    "XRANGE S - +",
    "XREAD STREAMS S 0",
    "ZRANK Z N",
)
MORE_READS += (
    "SORT_RO Q",
    "HSCAN K 0",
    "ZSCAN Z 0",
    "LPOS Q N",
    "XREAD COUNT 1 STREAMS S X 0 0",
    "XLEN S",
    "OBJECT ENCODING K",
)
MORE_WRITES = (
    "ZADD Z N N",
    "XADD S 1-* f N",
    "XADD S MAXLEN ~ 10 1-* f N",
    "XGROUP CREATE S g 0 MKSTREAM",
    "XACK S g 1-1",
)
MORE_WRITES += (
    "LMOVE Q K LEFT RIGHT",
    "LMPOP 2 K Q LEFT",
    "ZUNIONSTORE K 2 Z L",
    "SORT Q STORE K",
    "SORT Q STORE X",
)
MORE_WRITES += (
    "HINCRBYFLOAT K f 0.5",
    "RENAME K L",
    "COPY K L",
    "SETRANGE K N x",
    "XREADGROUP GROUP g c STREAMS S >",
)
MORE_READS += ("FCALL_RO call 1 K TYPE", "FCALL_RO call 1 K INCR")
MORE_WRITES += (
    "FCALL call 1 K INCR",
    "FCALL call 2 K X TYPE",
    "FCALL missing 0",
    "HDEL K N N",
    "HEXPIREAT K 4102444800 FIELDS 2 N N",
    "XAUTOCLAIM S g d 0 0 COUNT N",
    "XCLAIM S g d 0 1-0 1-1",
)
LIBRARY = """#!lua name=test
redis.register_function('call', function(keys, args) return redis.call(args[1], keys[1]) end)"""
MORE_BLOCKING = (
    "BRPOP K Q 0.002",
    "BLMOVE Q K LEFT LEFT 0.002",
    "BZPOPMIN Z 0.002",
    "BLMPOP 0.002 2 K Q LEFT",
)
MORE_BLOCKING += ("XREAD BLOCK 2 STREAMS S $", "XREADGROUP GROUP g BLOCK COUNT 1 BLOCK 2 STREAMS S >")
MORE_SCRIPTS = (
    "return redis.call('INCR', KEYS[1])",
    "return {KEYS, #ARGV, ARGV[1]}",
    "return redis.call('GET', string.sub(KEYS[1], 1, -2))",  # a key that is not declared
    "#!lua flags=no-writes\nreturn redis.call('TYPE', KEYS[1])",
    "redis.call('SET', KEYS[1], 'before the error') error('failed')",
    "return redis.call('SET', 'a', 'a key of the second shard')",
    "#!lua flags=no-cluster\nreturn 1",
)


def encode(words):
    return b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%s\r\n" % (len(word), word) for word in words)


class ClientStream:
    """A generator of one client's input. `tag` is the hash tag of its keys."""

    def __init__(self, rng: random.Random, tag: str, *, users=False, real_engine=False) -> None:
        self.rng, self.tag, self.users, self.real_engine = rng, tag, users, real_engine
        self.queue, self.channel = f"{{{tag}}}queue", f"{tag}-news"
        self.reads = READS + MORE_READS * real_engine
        self.writes = WRITES + MORE_WRITES * real_engine
        self.blocking = BLOCKING + MORE_BLOCKING * real_engine

    def command(self, text: str, *more: str) -> bytes:
        """Encode `text` with its placeholders replaced, followed by the words `more`."""
        return encode([*map(self._word, text.split()), *(word.encode() for word in more)])

    def _word(self, word: str) -> bytes:
        if word in ("K", "L"):
            word = f"{{{self.tag}}}" + self.rng.choice(("a", "b", "c", "\r\n", "x" * 70))
        elif word == "N":
            word = str(self.rng.randint(-1, 9))
        names = {
            "X": f"{{other-{self.tag}}}",
            "Q": self.queue,
            "S": f"{{{self.tag}}}s",
            "Z": f"{{{self.tag}}}z",
        }
        return names.get(word, word).encode()

    def login(self, user: str = WRITER) -> bytes:
        return self.command("AUTH", user, PASSWORD) if self.users else b""

    # -- fragments -----------------------------------------------------------------------------------------

    def read(self) -> bytes:
        return self.command(self.rng.choice(self.reads))

    def write(self) -> bytes:
        if self.rng.random() < 0.02:
            return self.command("SET K", "v" * self.rng.choice((5_000, 70_000)))
        return self.command(self.rng.choice(self.writes))

    def block(self) -> bytes:
        return self.command(self.rng.choice(self.blocking))

    def block_until_pushed(self) -> bytes:
        return self.command("BLPOP Q 0")

    def script(self) -> bytes:
        """Return a call of a script by its text or its digest, which may be unknown."""
        if self.real_engine:  # the comment makes the script this client's own
            text = f"{self.rng.choice(MORE_SCRIPTS)} -- {self.tag}"
            digest, keys = hashlib.sha1(text.encode()).hexdigest(), self.rng.choice(("1 K", "2 K L", "2 K X"))
        else:
            text, digest, keys = NUMBERED, NUMBERED_DIGEST, self.rng.choice(("2 K Q", "2 K Q", "2 K X"))
        keys = self.rng.choice((keys,) * 8 + ("9 K", "-1 K", "+1 K"))
        name, script = self.rng.choice(
            [("EVAL", text), ("evalsha", digest.upper()), ("EVALSHA", "0" * 40), *[("EVALSHA", digest)] * 4]
        )
        return encode([name.encode(), script.encode(), *map(self._word, f"{keys} N".split())])

    def invalid(self) -> bytes:
        return self.command(self.rng.choice(INVALID))

    def control(self) -> bytes:
        return self.rng.choice(RAW) if self.rng.random() < 0.3 else self.command(self.rng.choice(CONTROL))

    def handshake(self) -> bytes:
        return self.command(self.rng.choice(HANDSHAKE))

    def change_setting(self) -> bytes:
        return self.command(self.rng.choice(SETTINGS)) if self.real_engine else b""

    def change_state(self) -> bytes:
        if self.users and self.rng.random() < 0.5:
            return self.login(self.rng.choice((READER, WRITER, WRITER, "nobody")))
        text = self.rng.choice(STATE)
        return self.command(text) + (self.login() if text == "RESET" else b"")

    def transaction(self) -> bytes:
        kinds = [self.read] * 12 + [self.write] * 16 + [self.script, self.block] * 3
        kinds += [self.invalid, self.control, self.handshake, self.change_state]
        kinds += [lambda: self.command("WATCH K")]
        queued = b"".join(self.rng.choice(kinds)() for _ in range(self.rng.choice((0, 1, 2, 3, 8))))
        return self.command("MULTI") + queued + self.command(self.rng.choice(["EXEC"] * 8 + ["DISCARD"]))

    def read_transaction(self) -> bytes:
        return self.command("MULTI") + self.read() + self.read() + self.command("EXEC")

    def watched_transaction(self) -> bytes:
        """Return WATCH and a transaction, with commands in between that may change a watched key."""
        kinds = [self.read, self.write] * 4 + [self.script, self.block, self.control, self.change_state]
        kinds += [self.handshake]
        between = b"".join(self.rng.choice(kinds)() for _ in range(self.rng.randint(0, 3)))
        return (
            self.command(self.rng.choice(("WATCH K", "WATCH K L Q", "WATCH Q", "WATCH X")))
            + between
            + self.transaction()
        )

    def subscription(self) -> bytes:
        prefix = self.rng.choice(("", "S"))
        between = b"".join(
            self.rng.choice((self.read, self.control))() for _ in range(self.rng.randint(0, 3))
        )
        subscribe, unsubscribe = (
            self.command(prefix + name, self.channel) for name in ("SUBSCRIBE", "UNSUBSCRIBE")
        )
        return subscribe + between + unsubscribe

    def fragments(self, count: int, weights: dict[str, float]) -> bytes:
        """Return `count` fragments. `weights` maps the names of the methods above to their frequencies."""
        names = self.rng.choices(list(weights), list(weights.values()), k=count)
        return b"".join(getattr(self, name)() for name in names)


ON_PRIMARY = {"read": 8, "write": 8, "script": 4, "transaction": 4, "watched_transaction": 4, "block": 2}
ON_PRIMARY |= {"invalid": 0.4, "control": 0.4, "change_state": 0.8, "subscription": 0.3, "handshake": 4}
ON_PRIMARY |= {"change_setting": 0.5}
ON_REPLICA = {
    "read": 20,
    "script": 2,
    "read_transaction": 4,
    "write": 1,
    "transaction": 0.5,
    "watched_transaction": 0.5,
}
ON_REPLICA |= {"invalid": 0.3, "control": 0.3, "change_state": 0.3, "subscription": 0.5, "handshake": 4}
