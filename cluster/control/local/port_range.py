"""The range of client ports for clusters whose port nobody has chosen, such as temporary ones.

A stopped node's ports look free, so processes that run clusters at the same time need disjoint ranges. The
variable AZIMUTH_PORTS sets the range for a process and its children.
"""

import os

from azimuth.cluster.az.topology import PEER_PORT_OFFSET, PORT_MAX
from azimuth.cluster.errors import ConfigError, one_line
from azimuth.cluster.system.config import BUS_PORT_OFFSET

VARIABLE = "AZIMUTH_PORTS"
# Linux assigns ports from here up to outgoing connections; other systems start higher
EPHEMERAL_PORT_LEAST = 32_768
DEFAULT_RANGE = range(10_000, EPHEMERAL_PORT_LEAST - PEER_PORT_OFFSET)


def parse_port_range(text: str) -> range:
    """Convert `FIRST-LAST` to a range that includes both ports. Raises ValueError."""
    first, _, last = text.partition("-")
    if not (first.isdecimal() and last.isdecimal() and 0 < int(first) < int(last) <= PORT_MAX):
        raise ValueError(f"{one_line(text)} is not FIRST-LAST")
    return range(int(first), int(last) + 1)


def format_port_range(ports: range) -> str:
    return f"{ports[0]}-{ports[-1]}"


def client_port_range() -> range:
    """Return the range in AZIMUTH_PORTS, or the default. Raises ConfigError if the variable is invalid."""
    text = os.environ.get(VARIABLE)
    try:
        return parse_port_range(text) if text else DEFAULT_RANGE
    except ValueError as error:
        raise ConfigError(f"{VARIABLE}: {error}, such as 10000-12499") from None


def ports_apart(clusters: int) -> list[range]:
    """Split the client port range into one part for each of `clusters` that run at the same time. Their bus
    and peer ports are then disjoint too."""
    ports = client_port_range()[:BUS_PORT_OFFSET]
    width = len(ports) // clusters
    if width < 2:
        raise ConfigError(f"ports {format_port_range(ports)} are too few for {clusters} clusters at a time")
    return [ports[number * width : (number + 1) * width] for number in range(clusters)]
