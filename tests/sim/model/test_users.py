"""The model engine treats users as Valkey does, as far as a node uses them."""

import hiredis

from tests.support.engine_driver import Maker, new_primary


async def test_user_runs_only_the_commands_that_its_rules_allow(make: Maker) -> None:
    _, _, client = await new_primary(make)

    async def call(line: str) -> object:
        reply = await client.call(*line.split())
        return str(reply).split()[0] if isinstance(reply, hiredis.ReplyError) else reply

    assert await call("ACL SETUSER reader reset on nopass ~* &* +@all -@write +rpush") == b"OK"
    assert await call("ACL DRYRUN reader multi") == b"OK"
    denial = await call("ACL DRYRUN reader set k v")  # Redis 7.0 does not name the user
    assert denial.endswith(b" has no permissions to run the 'set' command")
    assert await call("ACL DRYRUN nobody multi") == "ERR"
    assert await call("AUTH nobody x") == "WRONGPASS"
    assert await call("AUTH reader x") == b"OK"
    assert [await call(line) for line in ("SET k v", "GET k", "RPUSH k v")] == ["NOPERM", None, 1]
    assert [await call(line) for line in ("MULTI", "DEL k", "EXEC")] == [b"OK", "NOPERM", "EXECABORT"]
