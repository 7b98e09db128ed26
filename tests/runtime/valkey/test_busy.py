"""Test that an engine that is silent during a long command is not treated as hung.

The short timeout is set only after the engine has started, so that a slow start does not count as a hang.
"""

from pathlib import Path

import pytest

from tests.support.engine_driver import (
    engines,
    feed_empty,
    new_primary,
    pack,
    run,
    until_loaded,
    until_offset,
)

pytestmark = pytest.mark.process


def test_replica_applying_a_long_effect_is_not_killed(memory_path: Path) -> None:
    async def story() -> None:
        async with engines("valkey", memory_path) as make:
            engine, recorder = await make(ping_interval_s=0.02)
            await feed_empty(engine, recorder)
            await until_loaded(engine)
            engine.hung_after_s = 0.3
            effect = pack("EVAL", "for i = 1, 2e8 do end", 0)
            engine.feed(effect)
            await until_offset(engine, recorder, len(effect))

    run(story())


def test_replica_is_killed_once_an_effect_exceeds_the_script_timeout(memory_path: Path) -> None:
    async def story() -> None:
        async with engines("valkey", memory_path) as make:
            engine, recorder = await make(ping_interval_s=0.02, busy_timeout_s=0.05)
            await feed_empty(engine, recorder)
            await until_loaded(engine)
            engine.hung_after_s = 0.3
            engine.feed(pack("EVAL", "while true do end", 0))
            _, reason = await recorder.until_event("died")
            assert str(reason).startswith("hung")

    run(story())


async def test_primary_running_a_long_command_is_not_killed(memory_path: Path) -> None:
    async with engines("valkey", memory_path) as make:
        engine, _, client = await new_primary(make, ping_interval_s=0.02)
        engine.hung_after_s = 0.3
        assert await client.call("EVAL", "for i = 1, 2e8 do end return 1", 0) == 1
