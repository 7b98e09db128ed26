"""The construction of a follower's forwarder."""

from collections.abc import Mapping

from azimuth.cluster.front.engine.forwarding import Connect
from azimuth.cluster.front.engine.node_tokens import NodeTokens
from azimuth.cluster.front.engine.work_budget import Turns
from azimuth.cluster.front.session.session import Session
from azimuth.cluster.node.clients.follower_view import FollowerView
from azimuth.cluster.node.clients.forwarder import Forwarder
from azimuth.cluster.node.context import NodeContext


def Passing(
    context: NodeContext, sessions: Mapping[int, Session], connect: Connect, tokens: NodeTokens
) -> Forwarder:
    turns = Turns(context.host.call_soon, expect=lambda size: None)
    return Forwarder(context.host, FollowerView(context, connect, tokens), sessions, turns)
