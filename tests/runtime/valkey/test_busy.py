"""An engine that works on something long is silent, and not hung."""

from pathlib import Path

from tests.support.engine_driver import engines, feed_empty, new_primary, pack, run, until_offset


def test_an_engine_that_applies_something_long_lives(tmp_path: Path) -> None:
    async def story() -> None:
        async with engines("valkey", tmp_path) as make:
            engine, recorder = await make(hung_after_s=0.3, ping_interval_s=0.02)
            await feed_empty(engine, recorder)
            effect = pack("EVAL", "for i = 1, 2e8 do end", 0)
            engine.feed(effect)
            await until_offset(engine, recorder, len(effect))

    run(story())


def test_it_gets_no_more_processor_time_than_a_script(tmp_path: Path) -> None:
    async def story() -> None:
        async with engines("valkey", tmp_path) as make:
            engine, recorder = await make(hung_after_s=0.3, ping_interval_s=0.02, busy_timeout_s=0.05)
            await feed_empty(engine, recorder)
            engine.feed(pack("EVAL", "while true do end", 0))
            _, reason = await recorder.until_event("died")
            assert str(reason).startswith("hung")

    run(story())


async def test_a_primary_that_executes_something_long_lives(tmp_path: Path) -> None:
    async with engines("valkey", tmp_path) as make:
        _, _, client = await new_primary(make, hung_after_s=0.3, ping_interval_s=0.02)
        assert await client.call("EVAL", "for i = 1, 2e8 do end return 1", 0) == 1
