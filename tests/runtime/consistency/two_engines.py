"""Runs the consistency check on two stock engines."""

import asyncio

from azimuth.cluster.runtime.consistency.compare import FOR_EACH, Comparison, Readings
from azimuth.cluster.runtime.consistency.engine_reads import comparable, is_allowed


class TwoEngines:
    """`Members` over two idle engines, which are therefore at the same offset."""

    primary = "primary"
    has_field_expiry = True
    has_modules = False

    def __init__(self, ours, theirs):
        self.ours, self.theirs = ours, theirs
        self.commands = []
        self.before_recheck = lambda: None

    def fill(self, ours, theirs):
        for connection, script in ((self.ours, ours), (self.theirs, theirs)):
            for line in filter(str.strip, f"SELECT 0; {script}".split(";")):
                reply = connection.call(*line.encode().split())
                assert not isinstance(reply, Exception), (line, reply)

    def run(self, connection, database, commands):
        self.commands += commands
        connection.call(b"SELECT", b"%d" % database)
        return [
            [connection.call(*words[1].split(), key) for key in words[2:]]
            if words[0] == FOR_EACH
            else connection.call(*words)
            for words in commands
        ]

    async def read_primary(self, database, commands):
        return self.run(self.ours, database, commands)

    async def read_all(self, database, commands):
        assert all(map(is_allowed, commands))
        ours, theirs = (self.run(each, database, commands) for each in (self.ours, self.theirs))
        return Readings(await comparable(commands, ours), {"replica": await comparable(commands, theirs)})

    async def scan_replica(self, replica, database, cursor):
        return self.run(self.theirs, database, [(b"SCAN", cursor)])[0]

    async def wait_before_recheck(self):
        self.before_recheck()

    def mismatches(self, on_demand=True):
        found = {}

        def on_compared(count, mismatch):
            if mismatch is not None:
                found[mismatch.database, mismatch.key.decode()] = mismatch.what

        asyncio.run(Comparison(self, on_compared, on_demand=on_demand).compare_databases([0, 1]))
        return found
