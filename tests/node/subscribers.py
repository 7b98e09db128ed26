"""Subscribers at nodes in memory, and the loss of the messages that shards relay."""

from azimuth.cluster.shard.routing.gossip import Publication
from tests.support.node_world import Client, Member, World


def members_of(world: World, shard: str = "0001") -> list[Member]:
    """Return the running members of a shard, the primary first."""
    primary = world.primary(shard)
    members = [one for one in world.members.values() if one.id.startswith(shard) and one.alive]
    return sorted(members, key=lambda one: one is not primary)


def subscriber(world: World, member: Member, command: str = "SUBSCRIBE news") -> Client:
    client = world.client(member)
    client.call(*command.split())
    client.replies.clear()
    return client


def texts(client: Client) -> list[bytes]:
    return [message[-1] for message in client.replies]


def drop_publications(world: World) -> None:
    deliver = world.deliver
    world.deliver = lambda sender, to, message: (
        isinstance(message, Publication) or deliver(sender, to, message)
    )


def deliver_publications(world: World) -> None:
    del world.deliver
