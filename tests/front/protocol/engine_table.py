"""Reads the command table of a running engine."""

from azimuth.cluster.front.protocol.command_table import CommandTable
from tests.support.stock_engine import StockEngine


def read_table(engine: StockEngine) -> CommandTable:
    with engine.connect() as connection:
        return CommandTable.from_engine(connection.call(b"COMMAND"))
