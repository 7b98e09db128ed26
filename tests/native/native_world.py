"""A `World` whose nodes have the native path, and helpers to see which path has handled a command."""

import hiredis

from tests.support.node_world import Client, Member, World


class NativeWorld(World):
    native = True

    def __init__(self, seed: int = 0, shards: int = 1) -> None:
        super().__init__(seed, shards=shards)
        for shard in self.topology.shards:
            self.primary(shard.id)
            self.converge(shard.id)
        self.run(300_000)

    def followers(self, shard: str = "0001") -> list[Member]:
        primary = self.primary(shard)
        return [
            one for name, one in sorted(self.members.items()) if name.startswith(shard) and one is not primary
        ]


class NativePlainWorld(NativeWorld):
    plain = True


def fallbacks(member: Member) -> dict[str, int]:
    """Return the member's counts of commands that Python has handled, for the reasons that have occurred."""
    counters = member.node.clients.info.fallbacks.counters()
    return {name.removeprefix("fallbacks_"): count for name, count in counters.items() if count}


def pipeline(client: Client, *commands: str) -> None:
    """Send `commands` in one piece, and forget the client's earlier replies."""
    client.replies.clear()
    client.connection.receive(b"".join(hiredis.pack_command(tuple(command.split())) for command in commands))


def replies(client: Client, count: int) -> list[object]:
    """Run the world until the client has `count` replies, and return all that it has."""
    client.world.run_until(lambda: len(client.replies) >= count)
    return client.replies
