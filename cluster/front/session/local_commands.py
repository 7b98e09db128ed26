"""Commands that the front answers itself, one function each: connection state, and commands that need no
data.

Every function takes the session, the arguments and a `NodeView`, and returns RESP bytes in the session's
protocol or raises a ReplyError.
"""

from collections.abc import Callable
from typing import Final, Protocol

from azimuth.cluster.access.acl import Access, User
from azimuth.cluster.access.engine_users import DEFAULT, known_users
from azimuth.cluster.az.topology import Topology
from azimuth.cluster.errors import Err, Loading, NoAuth, ReplyError
from azimuth.cluster.front.commands.cluster import answer as answer_cluster
from azimuth.cluster.front.commands.replica_read import UNAVAILABLE
from azimuth.cluster.front.commands.routes import (
    ACTIVE_IDS_MAX,
    CHECK_LAYOUT,
    NodeReport,
    encode_commands,
    encode_report,
)
from azimuth.cluster.front.commands.sentinel import answer as answer_sentinel
from azimuth.cluster.front.commands.wait import replica_error
from azimuth.cluster.front.forwarding.protocol import INTRODUCTION
from azimuth.cluster.front.protocol.command_table import (
    CommandSpec,
    CommandTable,
    as_error_text,
    unknown_command,
)
from azimuth.cluster.front.protocol.resp import (
    OK,
    encode_array,
    encode_bulk,
    encode_integer,
    encode_map,
    strict_integer,
)
from azimuth.cluster.front.session.client_command import (
    PausableView,
    checked_name,
    client,
    client_at_node,
)
from azimuth.cluster.front.session.client_list import ClientsView
from azimuth.cluster.front.session.host import ReplicaOffsets, SharedServerState, Users
from azimuth.cluster.front.session.session import Session
from azimuth.cluster.shard.routing.shard_map import ShardMap
from azimuth.cluster.types import NodeId

# A token login expires after this time. The connection is then closed, unless the client has logged in again.
LOGIN_US: Final = 12 * 3600 * 1_000_000


class NoProto(ReplyError):
    code = "NOPROTO"


class WrongPass(ReplyError):
    code = "WRONGPASS"


class PsyncService(Protocol):
    """The node's service for clients that read the replication stream (node/psync/server.py)."""

    def configure(self, session: Session, args: list[bytes]) -> bytes:
        """Answer REPLCONF."""
        ...

    def start(self, session: Session, spec: CommandSpec, args: list[bytes]) -> None:
        """Handle PSYNC or SYNC, whose reply is sent later. Raises ReplyError if the request is refused."""
        ...


class ConnectionView(ClientsView, Protocol):
    """The interface of a node or a router for the commands about a connection, such as AUTH and HELLO."""

    server_state: SharedServerState

    @property
    def users(self) -> Users: ...

    @property
    def has_users(self) -> bool:
        """Whether the cluster has any user with whom a client can log in."""
        ...

    @property
    def may_lack_users(self) -> bool:
        """Whether the node may not know all users yet, because it is still catching up with the Raft log."""
        ...

    @property
    def cluster_enabled(self) -> bool:
        """Whether clients see a Redis cluster, as opposed to one standalone server."""
        ...

    @property
    def zone(self) -> str:
        """The availability zone that HELLO reports, or "" for none."""
        ...

    @property
    def is_primary(self) -> bool: ...
    @property
    def engine_version(self) -> str: ...
    def note_refused(self, session: Session, name: str) -> None:
        """Record a failed login for ACL LOG."""
        ...


class NodeView(ConnectionView, PausableView, Protocol):
    """The node's interface for the other commands that it answers without the engine, such as CLUSTER."""

    node_id: NodeId

    @property
    def topology(self) -> Topology: ...

    shard_map: ShardMap
    table: CommandTable | None

    @property
    def access(self) -> Access: ...
    @property
    def replicas(self) -> ReplicaOffsets: ...
    @property
    def psync(self) -> PsyncService: ...
    def monitor(self, session: Session) -> None: ...
    def report_to_router(self, known_layout_id: bytes) -> NodeReport: ...
    def serves_layout(self, layout_id: bytes) -> bool: ...

    def bind(self, session: Session, key: bytes) -> bytes:
        """Answer AZIMUTH.SESSION."""
        ...

    def introduce(self, session: Session, words: list[bytes]) -> bool:
        """Handle AZIMUTH.CLIENT, the handshake of a node that forwards a client's commands to this node. The
        session takes on that client's ID, address and name. Returns False if the arguments `words` are
        invalid."""
        ...


Answer = Callable[[Session, list[bytes], NodeView], bytes]


def ping(session: Session, args: list[bytes], view: ConnectionView) -> bytes:
    if len(args) > 2:
        raise Err("wrong number of arguments for 'ping' command")
    if view.server_state.is_unavailable():
        raise Loading("The shard has no serving primary")
    if session.subscriber.is_restricted:  # in this mode every reply has the pub/sub format
        return encode_array([encode_bulk(b"pong"), encode_bulk(args[1] if len(args) == 2 else b"")])
    return encode_bulk(args[1]) if len(args) == 2 else b"+PONG\r\n"


def echo(session: Session, args: list[bytes], view: ConnectionView) -> bytes:
    return encode_bulk(args[1])


def ok(session: Session, args: list[bytes], view: ConnectionView) -> bytes:
    return OK


def quit_(session: Session, args: list[bytes], view: ConnectionView) -> bytes:
    session.close_relays()
    return OK


def select(session: Session, args: list[bytes], view: ConnectionView) -> bytes:
    index = strict_integer(args[1])
    if index is None:
        raise Err("value is not an integer or out of range")
    if not 0 <= index < view.databases:
        only_0 = ": there is only database 0, so give keys a prefix instead" if view.databases == 1 else ""
        raise Err(f"DB index is out of range{only_0}")
    session.database = index
    return OK


def auth(session: Session, args: list[bytes], view: ConnectionView) -> bytes:
    """Answer AUTH [user] password."""
    if len(args) > 3:
        raise Err("syntax error")
    if len(args) == 2 and not view.has_users:
        _raise_if_users_unknown(view)
        raise Err(
            "AUTH <password> called without any password configured for the default user. "
            "Are you sure your configuration is correct?"
        )
    _log_in(session, DEFAULT if len(args) == 2 else args[1].decode("utf-8", "replace"), args[-1], view)
    return OK


def _raise_if_users_unknown(view: ConnectionView) -> None:
    """Raise the retryable error LOADING if the node has not loaded all ACL users yet. Otherwise a valid login
    could be rejected."""
    if view.may_lack_users:
        raise Loading("this node cannot check the login until it has caught up with its shard")


def _log_in(session: Session, name: str, password: bytes, view: ConnectionView) -> None:
    if not view.users.log_in(name, password):
        view.note_refused(session, name)
        _raise_if_users_unknown(view)
        raise WrongPass("invalid username-password pair or user is disabled.")
    session.log_in(name, (name.encode(), password))
    session.login_ends_us = view.now_us() + LOGIN_US if view.users.by_token(name) else 0


def introduction(session: Session, args: list[bytes], view: NodeView) -> bytes:
    if not view.introduce(session, args[1:]):
        raise unknown_command(args[:1])
    return OK


def bind(session: Session, args: list[bytes], view: NodeView) -> bytes:
    return view.bind(session, args[1])


def routes(session: Session, args: list[bytes], view: NodeView) -> bytes:
    layout_id, *active_ids = args[1].split(b" ", ACTIVE_IDS_MAX)
    if active_ids == [CHECK_LAYOUT] and view.serves_layout(layout_id):
        return OK
    view.server_state.active_at_routers.add(active_ids, view.now_us())
    return encode_report(view.report_to_router(layout_id))


def replica_read(session: Session, args: list[bytes], view: NodeView) -> bytes:
    return UNAVAILABLE.resp()


def commands(session: Session, args: list[bytes], view: NodeView) -> bytes:
    assert view.table is not None, "the command was looked up"
    return encode_commands(view.table)


def hello(session: Session, args: list[bytes], view: ConnectionView) -> bytes:
    protocol = session.protocol
    name: bytes | None = None
    credentials: tuple[str, bytes] | None = None
    if len(args) > 1:
        if args[1] not in (b"2", b"3"):
            if strict_integer(args[1]) is None:
                raise Err("Protocol version is not an integer or out of range")
            raise NoProto("unsupported protocol version")
        protocol = int(args[1])
        at = 2
        while at < len(args):
            option = args[at].upper()
            if option == b"AUTH" and at + 2 < len(args):
                credentials = args[at + 1].decode("utf-8", "replace"), args[at + 2]
                at += 3
            elif option == b"SETNAME" and at + 1 < len(args):
                name = checked_name(args[at + 1])
                at += 2
            else:
                raise Err(f"Syntax error in HELLO option '{as_error_text(args[at])}'")
    if credentials is not None:
        _log_in(session, *credentials, view)
    if not session.user:
        raise NoAuth(
            "HELLO must be called with the client already authenticated, otherwise the HELLO <proto> AUTH "
            "<user> <pass> option can be used to authenticate the client and select the RESP protocol "
            "version at the same time"
        )
    session.set_protocol(protocol)
    if name is not None:
        session.name = name
    product, _, number = view.engine_version.partition(" ")  # empty until the engine has reported it
    fields = [
        (b"server", encode_bulk((product or "Valkey").lower().encode())),
        (b"version", encode_bulk((number or "0.0.0").encode())),
        (b"proto", encode_integer(protocol)),
        (b"id", encode_integer(session.id)),
        (b"mode", encode_bulk(b"cluster" if view.cluster_enabled else b"standalone")),
        (b"role", encode_bulk(b"master" if view.is_primary or not view.cluster_enabled else b"replica")),
        (b"modules", encode_array([])),
    ]
    if view.zone:
        fields.append((b"availability_zone", encode_bulk(view.zone.encode())))
    return encode_map([(encode_bulk(key), value) for key, value in fields], protocol)


def monitor(session: Session, args: list[bytes], view: NodeView) -> bytes:
    view.monitor(session)
    return OK


def replconf(session: Session, args: list[bytes], view: NodeView) -> bytes:
    return view.psync.configure(session, args)


def sync(session: Session, args: list[bytes], view: NodeView) -> bytes:
    assert view.table is not None, "the command was looked up"
    view.psync.start(session, view.table.lookup(args), args)
    return b""


def reset(session: Session, args: list[bytes], view: ConnectionView) -> bytes:
    session.reset()
    return b"+RESET\r\n"


def role(session: Session, args: list[bytes], view: NodeView) -> bytes:
    replication = view.replicas.replication()
    offset = encode_integer(replication.offset)
    if view.is_primary:
        replicas = [
            encode_array([encode_bulk(str(word).encode()) for word in (one.host, one.port, one.offset)])
            for one in replication.replicas
            if one.kind == "replica" or one.state == "online"
        ]
        return encode_array([encode_bulk(b"master"), offset, encode_array(replicas)])
    host, port = replication.primary or ("", 0)
    state = b"connected" if replication.primary else b"connect"
    words = [encode_bulk(b"slave"), encode_bulk(host.encode()), encode_integer(port), encode_bulk(state)]
    return encode_array([*words, offset])


def wait(session: Session, args: list[bytes], view: NodeView) -> bytes:
    """Answer WAIT or WAITAOF inside a transaction, where they return at once."""
    if not view.is_primary:
        raise replica_error(args)
    return view.replicas.reply_now(args)


def readonly(session: Session, args: list[bytes], view: ConnectionView) -> bytes:
    session.readonly = True
    return OK


def readwrite(session: Session, args: list[bytes], view: ConnectionView) -> bytes:
    session.readonly = False
    return OK


def cluster(session: Session, args: list[bytes], view: NodeView) -> bytes:
    return answer_cluster(
        args,
        topology=view.topology,
        shard_map=view.shard_map,
        node_id=view.node_id,
        protocol=session.protocol,
    )


def sentinel(session: Session, args: list[bytes], view: NodeView) -> bytes:
    sentinel_view = view.server_state.sentinel_view
    if sentinel_view is None:
        why = (
            "only a plain cluster has Sentinels" if view.cluster_enabled else "sentinel_master_name is empty"
        )
        raise Err(f"'sentinel' is refused: {why}")
    known = sentinel_view()
    if view.server_state.is_unavailable():  # the other nodes may have elected another leader long ago
        known = known._replace(leader=None)
    return answer_sentinel(args, known, session.protocol)


def acl(session: Session, args: list[bytes], view: NodeView) -> bytes:
    """Answer ACL WHOAMI, USERS or LIST from the cluster's users. Passwords are shown as hashes."""
    users = known_users(view.access)
    match args[1].lower():
        case b"whoami":
            return encode_bulk(session.user.encode())
        case b"users":
            return encode_array([encode_bulk(name.encode()) for name in users])
        case _:
            return encode_array([encode_bulk(_rules(user).encode()) for user in users.values()])


def _rules(user: User) -> str:
    """Format a user as a line of ACL LIST."""
    passwords = [f"#{password}" for password in user.passwords] or ["nopass"]
    state = ["on"] if user.is_on else []
    return " ".join(["user", user.name, *state, *passwords, user.access])


CONNECTION_ANSWERS: dict[str, Callable[[Session, list[bytes], ConnectionView], bytes]] = {
    "ping": ping,
    "echo": echo,
    "select": select,
    "auth": auth,
    "hello": hello,
    "reset": reset,
    "quit": quit_,
    "readonly": readonly,
    "readwrite": readwrite,
    "asking": ok,
    "client": client,
}
ANSWERS: dict[str, Answer] = {
    **CONNECTION_ANSWERS,
    INTRODUCTION.decode().lower(): introduction,
    "acl": acl,
    "client": client_at_node,
    "azimuth.commands": commands,
    "azimuth.read": replica_read,
    "azimuth.confirm": ok,
    "azimuth.routes": routes,
    "azimuth.session": bind,
    "monitor": monitor,
    "psync": sync,
    "sync": sync,
    "replconf": replconf,
    "role": role,
    "wait": wait,
    "waitaof": wait,
    "cluster": cluster,
    "sentinel": sentinel,
}
