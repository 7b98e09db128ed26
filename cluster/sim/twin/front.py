"""Clients' common commands: front.c and uncommitted.c. The headers there say what each field is for."""

import re
from collections import deque
from dataclasses import dataclass, field
from enum import Enum
from typing import NamedTuple

from azimuth.cluster.front.determinism import keeps_ttl
from azimuth.cluster.front.express import (
    CHANGES_ANY,
    COMMON_BYTES_MAX,
    IS_COMMON,
    MAY_WRITE,
    READS_A_KEY,
    UNLESS_KEEPTTL,
)
from azimuth.cluster.shard.slots import key_slot

INFLIGHT_MAX, BATCH_COMMANDS_MAX, BATCH_BYTES_MAX, ARGS_SEEN = 1024, 64, 1 << 20, 64
ROLE = b"*1\r\n$4\r\nROLE\r\n"
_OFFSET = re.compile(rb"\*3\r\n\$6\r\nmaster\r\n:(\d+)")
_BUSY = re.compile(rb"-BUSY [^ ]* is busy running a ")

Holder = Enum("Holder", "HERE LEAVING LENT")


class Spec(NamedTuple):
    name: bytes
    arity: int
    first_key: int
    last_key: int
    step: int
    flags: int

    def last(self, words: list[bytes]) -> int:
        return self.last_key + len(words) * (self.last_key < 0)

    def keys(self, words: list[bytes]) -> list[bytes]:
        return words[self.first_key : self.last(words) + 1 : self.step] if self.first_key else []


@dataclass(eq=False)
class Client:
    number: int
    holder: Holder = Holder.LENT
    told: bool = True
    choked: bool = False
    ended: bool = False
    inflight: int = 0
    commands: int = 0
    last_command: bytes = b""
    greeting: bytes = b""
    input: bytearray = field(default_factory=bytearray)
    out: bytes = b""


@dataclass(eq=False)
class Reply:
    client: Client | None = None
    greets: bool = False
    key: bytes | None = None
    writes: bool = False
    has_left: bool = False
    offset: int = 0
    text: bytes = b""


def first_value(data: bytearray) -> tuple[int, list[bytes]]:
    """Of RESP: its length, or 0 if not all of it has come, and the strings in it."""
    at, waiting, strings = 0, 1, list[bytes]()
    while waiting:
        line = data.find(b"\n", at) + 1
        if not line:
            return 0, []
        kind, at, size = data[at], line, data[at + 1 : line].strip()
        length = int(size) if size.isdigit() else -1
        if kind in b"$=!" and length >= 0:
            strings.append(bytes(data[at : at + length]))
            at += length + 2
        elif kind in b"*~%" and length > 0:
            waiting += length * (2 if kind in b"%" else 1)
        waiting -= 1
    return (at, strings) if at <= len(data) else (0, [])


class Uncommitted:
    def __init__(self, table: dict[bytes, Spec], offset: int) -> None:
        self._table = table
        self.tapped = self.committed = self._all_until = offset
        self._until: dict[bytes, int] = {}
        self._unread = bytearray()

    def on_effects(self, data: bytes) -> None:
        self._unread += data
        self.tapped += len(data)
        while (found := first_value(self._unread))[0]:
            del self._unread[: found[0]]
            if words := found[1]:
                spec = self._table.get(words[0].lower())
                if spec is None or spec.flags & CHANGES_ANY or spec.last(words) >= ARGS_SEEN:
                    self._all_until = self.tapped
                else:
                    self._until.update(dict.fromkeys(spec.keys(words), self.tapped))

    def is_clean(self, key: bytes) -> bool:
        return max(self._all_until, self._until.get(key, 0)) <= self.committed


class TwinFront:
    """`Core` of cluster/front/express.py, but for the log."""

    def __init__(self, command_bytes_max: int = COMMON_BYTES_MAX) -> None:
        self._command_bytes_max = min(command_bytes_max, COMMON_BYTES_MAX)
        self._table: dict[bytes, Spec] = {}
        self._slots = 0
        self._held = False
        self._clients: dict[int, Client] = {}
        self._with_news: dict[Client, None] = {}
        self._opened = self._commands = 0
        self.reset(0)
        self._forget_engine()

    def _forget_engine(self) -> None:
        self._serves = self._broken = self._role_refused = False
        self._gathered = self._greeting = b""
        self._commands_gathered = self._bytes_gathered = self._roles_gathered = self._roles_awaited = 0
        self._heard = bytearray()  # behind the last whole reply
        self._replies: deque[Reply] = deque()
        self._left = self._looked_at = self._stamped = self._answered = self._last_write = 0
        self._lease_until_us = self._proven = 0

    # -- terms of service --------------------------------------------------------------------------------

    def learn(self, name: bytes, arity: int, first_key: int, last_key: int, step: int, flags: int) -> bool:
        self._table[name] = Spec(name, arity, first_key, last_key, step, flags)
        return True

    def own(self, slots: bytes) -> None:
        self._slots = int.from_bytes(slots, "little")

    def reset(self, offset: int) -> None:
        self._uncommitted, self._boundary = Uncommitted(self._table, offset), offset

    def serve(self, engine: int = -1) -> None:
        self._serves = True

    def hold(self, held: bool) -> None:
        self._held = held

    def lose(self, in_doubt: bytes, try_again: bytes) -> list[int]:
        waited = [number for number, client in self._clients.items() if client.inflight]
        self.lose_client(None, in_doubt, try_again)
        self._forget_engine()
        return waited

    def advance(self, committed: int, lease_until_us: int, proven: int) -> None:
        self._uncommitted.committed = max(self._uncommitted.committed, committed)
        self._lease_until_us, self._proven = lease_until_us, proven

    def effects(self, data: bytes) -> None:
        self._uncommitted.on_effects(data)

    def is_clean(self, key: bytes, offset: int) -> bool:
        return offset <= self._uncommitted.tapped and self._uncommitted.is_clean(key)

    def ask_role(self) -> None:
        self._role_refused = False
        if self._serves and not self._roles_awaited and not self._gathered:
            self._add_role()

    def standing(self) -> tuple[int, int, int, int, bool, bool, bool]:
        sent = self._left + len(self._replies)
        return self._boundary, sent, self._answered, self._left, self._role_refused, self._broken, False

    def note_slow_from(self, slow_us: int) -> None: ...

    def take_slow(self) -> bytes:
        return b""

    def waiting_bytes(self) -> int:
        return len(self._heard) + sum(len(reply.text) for reply in self._replies)

    def counters(self) -> tuple[int, int, int]:
        return self._commands, 0, 0

    # -- clients -----------------------------------------------------------------------------------------

    def adopt(self, socket: int = -1, tls: object = None) -> int:
        self._opened += 1
        self._clients[self._opened] = Client(self._opened)
        return self._opened

    def close(self, number: int) -> None:
        del self._clients[number]

    def taken(self, number: int) -> tuple[int, bytes, int, int, int]:
        return self._clients[number].commands, self._clients[number].last_command, 0, 0, 0

    def introduce(self, number: int, greeting: bytes) -> None:
        self._clients[number].greeting = greeting

    def receive(self, number: int, data: bytes) -> None:
        client = self._clients[number]
        if client.holder is Holder.LENT:
            client.holder = Holder.HERE
        client.input += data
        self._take_commands(client)
        client.told = False
        self._with_news[client] = None

    def has_unread(self, number: int) -> bool:
        return bool(self._clients[number].input)

    def choke(self, number: int, choked: bool) -> None:
        self._clients[number].choked = choked
        self._with_news[self._clients[number]] = None

    def end(self, number: int) -> None:
        self._clients[number].ended = True
        self._take_commands(self._clients[number])

    def sweep(self) -> None:
        for client in self._clients.values():
            if client.input and client.holder is Holder.HERE and not client.inflight:
                self._lend(client)

    def lose_client(self, number: int | None, in_doubt: bytes, try_again: bytes) -> None:
        for reply in self._replies:
            if reply.client is not None and number in (None, reply.client.number):
                self._let_out(reply, in_doubt if reply.writes else try_again)

    def _lend(self, client: Client) -> None:
        client.last_command = b""
        client.holder = Holder.LEAVING if client.inflight else Holder.LENT
        if not client.inflight:
            self._with_news[client] = None

    # -- commands ----------------------------------------------------------------------------------------

    def _take_commands(self, client: Client) -> None:
        while client.holder is Holder.HERE and client.inflight < INFLIGHT_MAX and not client.choked:
            length, words = first_value(client.input)
            fits = (length or len(client.input)) <= self._command_bytes_max
            may_be_common = client.input[:1] in b"*" and fits
            if may_be_common and not length and not client.ended:
                return
            spec = self._common(words) if may_be_common and words else None
            if spec is None:
                self._lend(client)
                return
            self._execute(client, spec, words, bytes(client.input[:length]))
            del client.input[:length]

    def _common(self, words: list[bytes]) -> Spec | None:
        spec = self._table.get(words[0].lower())
        if not self._serves or self._held or self._broken or spec is None or not spec.flags & IS_COMMON:
            return None
        is_whole = len(words) == spec.arity if spec.arity > 0 else len(words) >= -spec.arity
        if spec.flags & UNLESS_KEEPTTL and keeps_ttl(words):
            return None
        if not is_whole or spec.last(words) >= min(len(words), ARGS_SEEN):
            return None
        slots = set(map(key_slot, spec.keys(words)))
        return spec if len(slots) == 1 and self._slots >> slots.pop() & 1 else None

    def _execute(self, client: Client, spec: Spec, words: list[bytes], command: bytes) -> None:
        if client.greeting != self._greeting:
            self._greeting = client.greeting
            self._say(client.greeting, Reply(greets=True))
        key = words[spec.first_key] if spec.flags & READS_A_KEY and not client.inflight else None
        self._say(command, Reply(client, key=key, writes=bool(spec.flags & MAY_WRITE)))
        if spec.flags & MAY_WRITE:
            self._last_write = self._left + len(self._replies)
        client.inflight += 1
        client.commands += 1
        client.last_command = spec.name
        self._commands += 1
        self._commands_gathered += 1
        self._bytes_gathered += len(command)
        if self._commands_gathered >= BATCH_COMMANDS_MAX or self._bytes_gathered > BATCH_BYTES_MAX:
            self._add_role()

    def _say(self, command: bytes, reply: Reply) -> None:
        self._gathered += command
        self._replies.append(reply)

    def _add_role(self) -> None:
        self._say(ROLE, Reply())
        self._commands_gathered = self._bytes_gathered = 0
        self._roles_gathered += 1

    def _flush(self) -> bytes:
        if self._roles_awaited or not self._gathered:
            return b""
        if self._commands_gathered:
            self._add_role()
        self._roles_awaited, self._roles_gathered = self._roles_gathered, 0
        batch, self._gathered = self._gathered, b""
        return batch

    # -- replies -----------------------------------------------------------------------------------------

    def hear_engine(self, data: bytes, now_us: int) -> None:
        self._heard += data
        while self._heard:
            if self._answered == self._left + len(self._replies):
                self._broken = True
                return
            length, _ = first_value(self._heard)
            if not length:
                return
            reply = self._replies[self._answered - self._left]
            self._answered += 1
            reply.text = bytes(self._heard[:length])
            del self._heard[:length]
            reply.has_left |= reply.client is None
            if reply.greets:
                self._broken |= reply.text.startswith(b"-")
            elif reply.client is None:
                self._on_role(reply.text)

    def _on_role(self, text: bytes) -> None:
        self._roles_awaited -= 1
        if told := _OFFSET.match(text):
            self._boundary = max(self._boundary, int(told[1]))
        else:
            self._role_refused = True
        while self._stamped < self._answered:
            reply = self._replies[self._stamped - self._left]
            if not (told or reply.has_left or _BUSY.match(reply.text)):
                return
            reply.offset = self._boundary
            self._stamped += 1

    def _let_out(self, reply: Reply, text: bytes) -> None:
        client = reply.client
        if client is None or reply.has_left:
            return
        reply.has_left = True
        client.inflight -= 1
        client.out += text
        self._with_news[client] = None
        if client.holder is Holder.LEAVING and not client.inflight:
            client.holder = Holder.LENT

    def _release_in_order(self, *, leased: bool) -> None:
        while self._left < self._stamped:
            reply = self._replies[0]
            is_safe = reply.offset <= self._uncommitted.committed and (leased or self._left < self._proven)
            if not (is_safe or reply.has_left):
                return
            self._let_out(self._replies.popleft(), reply.text)
            self._left += 1

    def _release_reads(self, *, leased: bool) -> None:
        self._looked_at = max(self._looked_at, self._left)
        while self._looked_at < self._stamped:
            reply = self._replies[self._looked_at - self._left]
            if reply.offset > self._uncommitted.tapped:
                return
            if leased and reply.key is not None and self._uncommitted.is_clean(reply.key):
                self._let_out(reply, reply.text)
            self._looked_at += 1

    def turn(self, now_us: int) -> tuple[bytes, list[tuple[int, bytes, bytes | None]]]:
        self._release_in_order(leased=now_us < self._lease_until_us)
        self._release_reads(leased=now_us < self._lease_until_us)
        news = []
        while client := next(iter(self._with_news), None):
            del self._with_news[client]
            if client.number not in self._clients:
                continue
            self._take_commands(client)
            replies, client.out, unread = client.out, b"", None
            if client.holder is Holder.LENT and not client.told:
                unread, client.input, client.told = bytes(client.input), bytearray(), True
            if replies or unread is not None:
                news.append((client.number, replies, unread))
        return self._flush(), news
