"""Lets C admit and log in a router's clients, and open their streams, without a session
(front/session/sessionless.py and cluster/native/include/opening.h).

1. C repeats a login only while the first shard's primary reports the version of the users that has accepted
   it, and only during that report's login lease (node/router_leases.py). Each primary still checks
   the password of each stream.
2. C opens streams with a client's password. After a change of the users, all clients therefore get a session,
   which can present a ticket.
3. C closes an idle stream to a former primary. A client with commands in flight gets a session, which settles
   them.
"""

from collections.abc import Callable
from functools import cached_property
from itertools import count
from typing import Final

from azimuth.cluster.front.forwarding.upstreams import OpeningPrimary, Upstreams
from azimuth.cluster.front.native.core import UpstreamCore
from azimuth.cluster.front.session.sessionless import SessionlessClients
from azimuth.cluster.router.routing_table import RoutingTable
from azimuth.cluster.types import ShardId

HOLDS_SHARED_STATE = True

KEYS_MIN: Final = 1024  # more than C uses between two ticks


class NativeClients:
    """The knowledge of the cluster with which C serves a router's clients that have no session."""

    def __init__(
        self, sessionless: SessionlessClients, routes: RoutingTable, new_secret: Callable[[], bytes]
    ) -> None:
        """Start without any knowledge. `new_secret` must return an unpredictable word."""
        self._sessionless = sessionless
        self._routes = routes
        self._new_secret = new_secret
        self._key_batches = count()
        self._primaries: dict[ShardId, OpeningPrimary] = {}  # as C has them
        self._basis: object = None  # the facts on which the cached replies depend
        self._users_version: int | None = None  # the last one that was known

    @cached_property
    def _secret(self) -> bytes:
        return self._new_secret()

    def follow_users(self) -> None:
        """End the logins and permissions that C repeats, if the latest reports may have outdated them."""
        routes, first = self._routes, self._routes.first_primary
        version = routes.users_version
        basis = version, None if first is None else routes.reports[first].engine_version
        if basis != self._basis:
            self._basis = basis
            self._sessionless.forget_decisions()
        self._sessionless.repeat_logins_until(routes.login_lease_end_us)
        if version is not None and version != self._users_version:
            if self._users_version is not None:  # before the first version, C has repeated no login
                self._sessionless.open_all_gradually()
            self._users_version = version

    def follow_primaries(self, upstreams: Upstreams, *, has_shards: bool) -> None:
        """Pass the current primaries to C, and give sessions to the clients that use a former one."""
        routes = self._routes
        primaries = {
            shard: OpeningPrimary(routes.identity_of(node), term, routes.reports[node].opening_epoch)
            for shard, (node, term) in routes.primaries.items()
        }
        if primaries != self._primaries:
            self._primaries = primaries
            upstreams.set_opening_primaries(primaries, has_shards=has_shards)
            self._sessionless.open_outdated_gradually()

    def supply_keys(self, upstreams: UpstreamCore) -> None:
        """Give C further keys for new streams, if it has few left."""
        if self._primaries and upstreams.keys_left < KEYS_MIN:
            upstreams.add_keys(KEYS_MIN, b"keys %d of %b" % (next(self._key_batches), self._secret))
