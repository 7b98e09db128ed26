"""Links that a test drives by hand, and a test cluster that follows them."""

import hiredis

from azimuth.cluster.migration.link import CopyCommand
from azimuth.cluster.migration.record import Definition, Source
from azimuth.cluster.sim.migration.links import SimSpoolFile
from tests.support.node_world import World

PASSWORD = b"secret-of-the-source"
ID, OTHER_ID = "a" * 40, "b" * 40
WHOLE = (Source("old:6379"),)
HALVES = (Source("low", ((0, 8191),)), Source("high", ((8192, 16383),)))
LOW, HIGH = "b", "a"  # keys in slots 3300 and 15495


def encoded(*commands):
    """Return the stream for `commands`, each of which is a string of words or a list."""
    return b"".join(
        hiredis.pack_command(tuple(one.split() if isinstance(one, str) else one)) for one in commands
    )


class Link:
    def __init__(self, member, definition, source, position, events):
        self.member, self.definition, self.source = member, definition, source
        self.position, self.events = position, events
        self.is_closed = self.is_paused = False
        self.acknowledged = None
        self.replication_id, self.offset = position.replication_id, position.offset  # of the source

    def pause(self):
        self.is_paused = True

    def resume(self):
        self.is_paused = False

    def acknowledge(self, offset):
        self.acknowledged = offset

    def ask_offset(self, on_offset):
        answer = self.replication_id, self.offset
        self.member.host.after(100, lambda: self.is_closed or on_offset(*answer))

    def close(self):
        self.is_closed = True

    def begin_copy(self, keys, replication_id=ID, offset=100):
        self.replication_id, self.offset = replication_id, offset
        self.events.on_copy_started(replication_id, offset, 1000)
        self.events.on_copy_commands(
            [CopyCommand(0, key.encode(), [b"SET", key.encode(), b"1"]) for key in keys], 500
        )

    def copy(self, *keys, replication_id=ID, offset=100):
        self.begin_copy(keys, replication_id, offset)
        self.events.on_copy_finished([], 0, has_keys=bool(keys))

    def send(self, *commands):
        data = encoded(*commands)
        self.offset += len(data)
        self.events.on_stream(data)


class Links:
    def __init__(self, member=None, opened=None):
        self._member, self._opened = member, opened

    def open(self, definition, source, position, events):
        self._opened.append(Link(self._member, definition, source, position, events))
        return self._opened[-1]

    def new_spool_file(self):
        return SimSpoolFile(self._member.host.after)

    def convert_restore(self, words):
        if words[3] == b"unreadable":
            raise ValueError("it has an unknown type")
        return [words]

    def libraries_in(self, payload):
        return payload.split(b"|")


class FollowingWorld(World):
    def __init__(self, sources=WHOLE, *, plain=False, **options):
        self.opened = []
        self.plain = plain
        self.definition = Definition("first", "redis://old:6379", sources, PASSWORD)
        super().__init__(**options)

    def start(self, node_id):
        super().start(node_id)
        member = self.members[node_id]
        member.node.migration.links = Links(member, self.opened)

    def ask(self, name, *args, shard="0001", **options):
        """Make a request at the shard's primary, and return its error as text, or ""."""
        results = []
        getattr(self.primary(shard).node.migration, name)(*args, results.append, **options)
        self.run_until(lambda: results)
        return str(results[0] or "")

    def follow(self):
        for shard in self.topology.shards:
            assert self.ask("start", self.definition, shard=shard.id) == ""
        return self

    def link(self, source=0, shard="0001"):
        """Wait for the open link from the shard's current primary to a source."""
        member, wanted = self.primary(shard), self.definition.sources[source]

        def found():
            mine = [link for link in self.opened if link.member is member and link.source == wanted]
            return mine[-1] if mine and not mine[-1].is_closed else None

        self.run_until(found)
        return found()

    def status(self, shard="0001"):
        return self.primary(shard).node.migration.status()

    def call(self, *words, shard="0001"):
        """Let earlier work finish, and run a command on the shard's primary."""
        self.run(50_000)
        return self.client(self.primary(shard)).call(*words)

    def fail_over(self):
        old = self.primary()
        self.crash(old.id)
        self.primary()
        self.start(old.id)
