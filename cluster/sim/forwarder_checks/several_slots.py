"""The checks of commands and pipelines that reach several slots or shards."""

from azimuth.cluster.scenario.excuses import Excuse
from azimuth.cluster.scenario.workloads.history import ORDER
from azimuth.cluster.shard.routing.slots import key_slot
from azimuth.cluster.sim.client import Pending
from azimuth.cluster.sim.cluster import SimCluster
from azimuth.cluster.sim.dialogue_runner import IN_DOUBT, WRONG_REPLY, Dialogue, Words, error_code
from azimuth.cluster.sim.forwarder_checks.dialogue import DialogueClient
from azimuth.cluster.sim.machine.process import Machine
from azimuth.cluster.types import Slot


class KeylessCheck(DialogueClient):
    """A client that writes a key in each shard, and then lists these keys."""

    kind = "keyless"

    def converse(self) -> Dialogue:
        keys = sorted(f"{{{tag}}}{self.kind}" for tag in self.sim.tags.values())
        replies = yield [("SET", key, "1") for key in keys]
        words = ("KEYS", f"*{self.kind}")
        while not any(map(error_code, replies)) and not self.sim.faults_are_permanent:
            yield self.rng.randrange(100_000)
            replies = yield [words]
            found = sorted(map(bytes.decode, replies[0])) if isinstance(replies[0], list) else replies[0]
            self.sim.trace.marks["keyless_checked"] += self.check_reply(words, found, keys)


class SplitCheck(DialogueClient):
    """A client that writes, reads and deletes new keys in several slots, each time with one command.

    A part of the deletion that runs twice, or never, makes its count too small. Unless the router may split
    MSET, all of its values must be committed at one moment.
    """

    kind = "split"

    def __init__(self, sim: SimCluster, number: int, router: Machine | None) -> None:
        super().__init__(sim, number, router)
        self._keeps_mset_whole = (sim.config.cross_slot, sim.config.pipeline_order) == ("auto", "total")
        self._committed_us: dict[str, int] = {}

    def check_error(self, reply: object, *also_expected: str) -> None:
        super().check_error(reply, *["CROSSSLOT"] * self._keeps_mset_whole, *also_expected)

    def on_committed(self, value: str) -> None:
        self._committed_us[value] = self.sim.world.now

    def converse(self) -> Dialogue:
        stored = {self.new_key(): self.new_value() for _ in range(self.rng.randint(2, 5))}
        words: Words = ("MSET", *(word for pair in stored.items() for word in pair))
        (reply,) = yield [words]
        self.check_write(words, reply, list(stored.values()))
        self.sim.trace.marks["split_in_doubt"] += error_code(reply) == IN_DOUBT
        self.sim.trace.marks["mset_refused"] += error_code(reply) == "CROSSSLOT"
        if not self.check_reply(words, reply, b"OK"):
            return
        if self._keeps_mset_whole and len(set(map(self._committed_us.get, stored.values()))) > 1:
            self.report(WRONG_REPLY, f"{' '.join(words)} was committed in parts")
        yield from self._read(stored)
        words = (self.rng.choice(("DEL", "UNLINK")), *stored, self.new_key())
        (reply,) = yield [words]
        self.sim.trace.marks["split_checked"] += self.check_reply(words, reply, len(stored))
        if error_code(reply) != IN_DOUBT:
            yield from self._read(stored if error_code(reply) else dict.fromkeys(stored, ""))

    def _read(self, stored: dict[str, str]) -> Dialogue:
        """Read the keys of `stored` in random order, one of them twice. An empty value is a missing key."""
        keys = self.rng.sample(sorted(stored), len(stored))
        keys += [keys[0], self.new_key()]
        values = [stored.get(key, "").encode() or None for key in keys]
        name = self.rng.choice(("MGET", "MGET", "EXISTS", "TOUCH"))
        (reply,) = yield [(name, *keys)]
        self.check_reply((name, *keys), reply, values if name == "MGET" else sum(map(bool, values)))


class OrderCheck(DialogueClient):
    """A client that sends pipelines of writes and reads for a few keys in several slots.

    Writes for one slot must be committed in the client's order. With the total order, so must all others.

    A write in doubt may still be committed at any time, even after the pipeline's writes for other slots. So
    the client then continues with new keys.
    """

    kind = "order"

    def __init__(self, sim: SimCluster, number: int, router: Machine | None) -> None:
        super().__init__(sim, number, router)
        self._keys = self._new_keys()
        self._is_in_doubt = False  # about a write of the latest pipeline
        self._unanswered: list[Words] = []  # of the latest pipeline, last first
        self._answered_in_doubt: set[str] = set()
        self._later: dict[str, list[str]] = {}  # for each value, those that follow it in its pipeline
        self._slots: dict[str, Slot] = {}

    def _new_keys(self) -> list[str]:
        return [self.new_key() for _ in range(5)]

    def converse(self) -> Dialogue:
        if self._is_in_doubt:
            self._keys = self._new_keys()
        commands: list[Words] = []
        for key in self.rng.choices(self._keys, k=self.rng.randint(3, 6)):
            value = self.new_value()
            self._slots[value] = key_slot(key.encode())
            commands += [("SET", key, value), ("GET", key)][: self.rng.randint(1, 2)]
        values = [words[2] for words in commands if words[0] == "SET"]
        self._later |= {value: values[place + 1 :] for place, value in enumerate(values)}
        self._unanswered = commands[::-1]
        self._is_in_doubt = True  # the dialogue is not resumed if its connection ends
        replies = yield commands
        self._is_in_doubt = IN_DOUBT in map(error_code, replies)
        for place, (words, reply) in enumerate(zip(commands, replies, strict=True)):
            if words[0] == "SET":
                self.check_reply(words, reply, b"OK")
                self.check_write(words, reply, words[2:])
            elif not error_code(replies[place - 1]):
                written = commands[place - 1][2].encode()
                self.sim.trace.marks["order_checked"] += self.check_reply(words, reply, written)

    def check_outgoing_reply(self, machine: Machine, pending: Pending, reply: object) -> None:
        super().check_outgoing_reply(machine, pending, reply)
        words = self._unanswered.pop()
        if error_code(reply) == IN_DOUBT:
            self._answered_in_doubt.update(words[2:])

    def on_committed(self, value: str) -> None:
        for later in self._later[value]:
            if later not in self.committed:
                continue
            if self._slots[value] != self._slots[later] and not self.sim.config.plain:
                marks = self.sim.trace.marks
                if self.sim.config.pipeline_order != "total" or Excuse.LATE_WRITE_IN_DOUBT.use_if(
                    value in self._answered_in_doubt, marks
                ):
                    marks["other_slot_committed_first"] += 1
                    continue
            self.report(ORDER, f"{value} is committed after {later}, which follows it in its pipeline")
