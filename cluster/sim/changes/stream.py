"""Two processes that append the feed to one stream, whose ids must be consecutive and whose entries must keep
the rules of checker.py.

The stream is on a model engine of its own, because its writes would multiply the cost of a run. Connections
to it break before and after a request is executed, and a killed process's last request may still arrive.
"""

import random
from collections.abc import Sequence
from functools import partial
from typing import Any, Final

from azimuth.cluster.changes.events import Change
from azimuth.cluster.changes.key_filter import KeyFilter
from azimuth.cluster.changes.reader import NOW
from azimuth.cluster.changes.to_stream.dialogue import Dialogue, Words
from azimuth.cluster.changes.to_stream.position import EntryId, decode_position, position_key, stream_key
from azimuth.cluster.changes.to_stream.writer import Progress, Settings, StreamWriter
from azimuth.cluster.changes.tokens import Token, decode_token
from azimuth.cluster.sim.changes.consumers import ReaderProcess, Setting
from azimuth.cluster.sim.model.replay import StandaloneEngine

NAME: Final = "feed"
LOSS_SHARE: Final = 0.03  # of the requests, and of the replies


class Stream:
    """A stream and its position. It is begun again when its position in the feed is gone."""

    def __init__(self, setting: Setting, rng: random.Random) -> None:
        self.setting, self.engine = setting, StandaloneEngine()
        self.writers = [Writer(self, random.Random(rng.random())) for _ in range(2)]
        self._changes: list[Change] = []  # an entry's value is an index into this list
        self._checkpoints: list[tuple[str, int]] = []  # each stored token, with the number of entries
        self._call = self.engine.connect()

    def encode(self, change: Change) -> bytes:
        self._changes.append(change)
        return b"%d" % (len(self._changes) - 1)

    def note_position(self) -> None:
        (value,) = self._call([(b"GET", position_key(NAME).encode())])
        if value is not None and not (position := decode_position(NAME, value)).ahead:
            self._checkpoints.append((position.token, position.last_id.number))

    @property
    def token(self) -> Token | None:
        return decode_token(self._checkpoints[-1][0]) if self._checkpoints else None

    def check(self) -> None:
        (entries,) = self._call([(b"XRANGE", stream_key(NAME).encode(), b"-", b"+")])
        if [EntryId.parse(name).number for name, _ in entries] != [*range(1, len(entries) + 1)]:
            self.setting.report("the ids of the stream's entries are not consecutive")
        elif (end := self.token) is not None:
            changes = [self._changes[int(fields[1])] for _, fields in entries[: self._checkpoints[-1][1]]]
            self.setting.check(decode_token(self._checkpoints[0][0]), changes, end, KeyFilter())

    def begin_again(self) -> None:
        self.check()
        self.engine, self._changes, self._checkpoints = StandaloneEngine(), [], []
        self._call = self.engine.connect()
        for writer in self.writers:
            writer.restart()


class Writer(ReaderProcess):
    """A process of `azimuth changes --to-stream`."""

    def __init__(self, stream: Stream, rng: random.Random) -> None:
        super().__init__(stream.setting, rng, KeyFilter())
        self._stream = stream
        self._dialogue: Dialogue[None] | None = None

    def on_started(self) -> None:
        settings = Settings(NAME, "", append_entries_max=self.rng.choice((1, 3, 100)))
        self.writer = StreamWriter(settings, self._stream.encode, self._start_reader)
        self._dialogue, self._call = None, self._stream.engine.connect()

    def _start_reader(self, token: str | None) -> None:
        self.read_from(NOW if token is None else decode_token(token))

    def on_gone(self) -> None:
        self._stream.begin_again()

    @property
    def _now_ms(self) -> int:
        return self._world.now // 1000

    @property
    def has_caught_up(self) -> bool:
        if self.reader is None or not (self.writer.is_reading and self.reader.is_finished):
            return False
        self.writer.store_token()
        return self._dialogue is None and not self.writer.has_to_append(self._now_ms)

    def work(self) -> bool:
        if self._dialogue is not None:
            return False
        if self.writer.is_due(self._now_ms):
            self._dialogue = self.writer.exchange(self._now_ms)
            self._resume(self._dialogue, None)
        elif self.writer.wants_changes and (batch := self.poll()) is not None:
            changes, token = batch
            self.writer.add(changes, Progress(token.encode(), 0, 0))
            return True
        return False

    def _resume(self, dialogue: Dialogue[None], replies: Any) -> None:
        if dialogue is not self._dialogue:
            return
        try:
            commands = dialogue.send(replies)
        except StopIteration:
            self._dialogue = None
            self.wake()
        except Exception as error:
            self.setting.report(f"the stream's writer fails with {error!r}")
        else:
            self._world.after(self._delay_us(), partial(self._execute, dialogue, self._call, commands))

    def _delay_us(self) -> int:
        return self.rng.randrange(1_500_000 if self._is_lost() else 2_000)

    def _is_lost(self) -> bool:
        return self.setting.has_faults and self.rng.random() < LOSS_SHARE

    def _execute(self, dialogue: Dialogue[None], call: Any, commands: Sequence[Words]) -> None:
        replies = None if self._is_lost() else call(commands)
        if (b"EXEC",) in commands:
            self._stream.note_position()
        if replies is not None and not self._is_lost():
            self._world.after(self._delay_us(), partial(self._resume, dialogue, replies))
        elif dialogue is self._dialogue:
            self._dialogue, self._call = None, self._stream.engine.connect()
