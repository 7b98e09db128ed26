"""A traffic meter for a cluster of three shards, with a clock that the test sets."""

from functools import partial

from azimuth.cluster.front.protocol.command_table import CommandTable
from azimuth.cluster.front.protocol.resp import encode_command
from azimuth.cluster.live.app.commands import classify
from azimuth.cluster.live.app.traffic import Place, TrafficMeter
from azimuth.cluster.scenario.schema import ClusterPart
from azimuth.cluster.sim.model.commands import COMMAND_TABLE

TOPOLOGY = ClusterPart().topology()
PRIMARY = Place("0001", "0001-001")
# The simulator's engine lacks this command.
RENAME = [b"rename", 3, [b"write"], 1, 2, 1, [], [], [], []]


class Meter(TrafficMeter):
    def __init__(self):
        self.at_ms = 0
        table = CommandTable.from_engine([*COMMAND_TABLE, RENAME])
        super().__init__(lambda: self.at_ms * 1000, partial(classify, table, TOPOLOGY))


def commands(*lines):
    return b"".join(encode_command(line.encode().split()) for line in lines)
