"""Waits for an engine's tap, and breaks its feed."""

from azimuth.cluster.engine.protocol import Engine
from azimuth.cluster.runtime.valkey.engine import ValkeyEngine
from azimuth.cluster.runtime.valkey.instance import EngineInstance
from azimuth.cluster.sim.model.engine import ModelEngine
from tests.support.engine_driver import (
    Client,
    Recorder,
)


async def settled(recorder: Recorder, client: Client) -> bytes:
    """Wait until the tap reaches the offset that ROLE reports on the client's lane, and return all
    effects."""
    offset = await client.role_offset()
    await recorder.until(lambda: recorder.position >= offset)
    assert recorder.position == offset
    return bytes(recorder.effects)


def break_feed(engine: Engine) -> None:
    """Close the feed's connection, if there is one."""
    if isinstance(engine, ModelEngine):
        engine.break_feed()
    elif (feed := instance_of(engine)._feed) is not None:
        feed.close()


def instance_of(engine: Engine) -> EngineInstance:
    assert isinstance(engine, ValkeyEngine)
    assert engine._incarnation is not None
    return engine._incarnation
