"""Rewrites commands and replies where the engine's view differs from what the client should see."""

from collections.abc import Iterable
from functools import partial

from azimuth.cluster.front.clients.client_state import Client
from azimuth.cluster.front.commands import client_counts, command_info, config, cursors, info
from azimuth.cluster.front.commands.scripts import ABOUT_SCRIPTS, libraries_as_written
from azimuth.cluster.front.lanes.reply_rewriting import Rewrite, change_elements, change_text
from azimuth.cluster.front.protocol.command_table import CHANGING, CommandSpec, CommandTable
from azimuth.cluster.front.protocol.resp import OK, Command, encode_bulk, encode_command, strict_integer
from azimuth.cluster.front.rules import determinism, module_rewrites
from azimuth.cluster.front.session import restore, slow_log
from azimuth.cluster.front.session.host import EngineHost, SessionHost, SharedServerState
from azimuth.cluster.rdb.payload import libraries_in, with_libraries
from azimuth.cluster.shard.publications import COPY


def translated(
    command: Command, spec: CommandSpec, host: EngineHost, server_state: SharedServerState, protocol: int
) -> tuple[bytes, Rewrite | None]:
    """Translate a client's command for the engine. Returns the encoded command, and a function that rewrites
    the reply. The function is None if the reply stays unchanged."""
    name, args, raw = spec.full_name, command.args, command.raw
    rewrite: Rewrite | None = None
    if name in ABOUT_SCRIPTS:
        raw, rewrite = server_state.scripts.for_engine(
            command, spec, host.engine_mark, is_primary=host.is_primary
        )
    elif name == "function|list":
        rewrite = libraries_as_written
    elif name in CHANGING:  # inside a transaction, in a cluster of one shard
        if name == "function|load":
            raw = encode_command([*args[:-1], server_state.scripts.library_for_engine(args[-1])])
        elif name == "function|restore" and (libraries := libraries_in(args[2])):
            dump = with_libraries(args[2], map(server_state.scripts.library_for_engine, libraries))
            if len(dump) > determinism.LOGGED_BYTES_MAX:
                dump = b""  # the engine rejects this payload, but would close the connection for the long one
            raw = encode_command([*args[:2], dump, *args[3:]])
        rewrite = partial(_review_functions, host)
    elif name in cursors.CURSOR_AT:
        raw = cursors.for_engine(args, cursors.CURSOR_AT[name], host.engine_mark)
        rewrite = partial(cursors.for_client, mark=host.engine_mark)
        if name == "scan" and host.cluster_enabled and (identity := server_state.identity) is not None:
            rewrite = partial(
                cursors.for_client_of_shard, mark=host.engine_mark, cursor=args[1], shard=identity.shard
            )
    elif name in slow_log.LOGS:
        raw, rewrite = slow_log.for_engine(args), partial(host.lanes.slow_clients.rewrite, args=args)
    elif name == "restore":
        rewrite = restore.error_rewrite(args)
    elif name == "ping":
        raw = encode_command([b"ping", *args[1:]])  # slow_log.py would attribute upper-case PING to the node
    elif args[0] == COPY:  # in the log, this spelling means that the message needs no relaying
        raw = encode_command([COPY.upper(), *args[1:]])
    elif name == "info":
        rewrite = partial(_info, host, server_state)
    elif name == "lastsave":
        rewrite = partial(_last_save, host)
    elif name == "latency|histogram":
        rewrite = partial(info.of_clients, answered=server_state.answered.histograms(args[2:], protocol))
    elif name == "config|get":
        rewrite = partial(config.shown, parameters=host.parameters, patterns=args[2:])
    elif name == "config|set":
        raw, rewrite = config.for_engine(args, host.parameters)
    elif name == "config|resetstat":
        rewrite = partial(_reset, host)
    elif name == "acl|dryrun" and args[3].lower() == b"xclaim" and server_state.authority is not None:
        if server_state.authority.is_xclaim_reserved(args[2].decode(errors="replace"), host.table):
            denial = encode_bulk(b"User %b has no permissions to run the 'xclaim' command" % args[2])
            return raw, lambda reply: reply if reply[:1] == b"-" else denial
    elif name == "acl|log":
        rewrite = partial(host.rewrite_acl_log, args=args, protocol=protocol)
    elif name == "client|unblock" and (number := strict_integer(args[2])) is not None:
        raw = encode_command([*args[:2], b"%d" % host.engine_client(number), *args[3:]])
    elif name in command_info.DESCRIBING and host.table is not None:
        rewrite = command_info.corrected_reply(name, args, host.table, protocol)
    elif spec.family and host.table is not None:
        if module_rewrites.is_replaced(args, spec, host.table):
            prepared, rewrite = module_rewrites.for_protocol(args, protocol, host.table)
            raw = determinism.as_script(prepared, spec, host.table) or raw
    elif spec.is_write and host.table is not None:
        script = determinism.as_script(args, spec, host.table)
        raw = script or raw
        if script and name == "xreadgroup":
            rewrite = partial(_as_stream_reply, protocol)
    return raw, rewrite


def _as_stream_reply(protocol: int, reply: bytes) -> bytes:
    """Convert the reply of the script that replaces XREADGROUP into that of the command. Lua has no null
    array for the fields of a deleted entry, and no map that keeps the order of the streams."""

    def with_null_arrays(place: int, element: bytes) -> bytes:
        if element == b"$-1\r\n":
            return b"*-1\r\n"
        return change_elements(element, with_null_arrays) if b"\n$-1\r\n" in element else element

    if protocol == 2 or reply[:1] != b"*":
        return with_null_arrays(0, reply)
    return b"%" + change_elements(reply, lambda place, stream: stream.removeprefix(b"*2\r\n"))[1:]


def add_probes(
    queued: Iterable[tuple[Command, CommandSpec]],
    table: CommandTable | None,
    commands: list[bytes],
    rewrites: dict[int, Rewrite],
) -> None:
    """Add no-op commands to a transaction, so that the engine's ACL and memory checks still apply.

    The engine checks each command when it is queued. But the node replaces nondeterministic commands with
    scripts, which hides them from those checks. So a no-op variant of each one is appended to `commands`.
    `rewrites` gets a function that removes the no-op's reply from the EXEC reply.
    """
    for command, spec in queued:
        for probe in () if table is None else _probes(command.args, spec, table):
            rewrites[len(commands)] = lambda reply: b""
            commands.append(probe)


def _probes(args: list[bytes], spec: CommandSpec, table: CommandTable) -> list[bytes]:
    if spec.family:
        return module_rewrites.probes(args) if module_rewrites.is_replaced(args, spec, table) else []
    probe = determinism.probe(args, spec, table)
    return [probe] if probe else []


def _info(host: EngineHost, server_state: SharedServerState, reply: bytes) -> bytes:
    reply = info.as_node(reply, host.replicas.replication(), host.facts(), host.errors, server_state.answered)
    return reply if server_state.sentinel_view is None else change_text(reply, _with_redis_mode)


def _with_redis_mode(text: bytes) -> bytes:
    """Add Redis' name for the INFO field `server_mode`. StackExchange.Redis takes a server that answers
    SENTINEL for a Sentinel without data, unless `redis_mode` corrects that."""
    return text.replace(b"\nserver_mode:standalone\r", b"\nserver_mode:standalone\r\nredis_mode:standalone\r")


def _review_functions(host: EngineHost, reply: bytes) -> bytes:
    """Report a change of the functions to the node, unless `reply` is an error. Returns the reply."""
    if reply[:1] != b"-":
        host.review_functions()
    return reply


def _last_save(host: SessionHost, reply: bytes) -> bytes:
    saved = host.facts().get("rdb_last_save_time")
    return f":{saved}\r\n".encode() if saved and reply[:1] == b":" else reply


def at_this_port(host: SessionHost, client: Client, args: list[bytes], reply: bytes) -> bytes:
    """Replace the port, TLS and availability zone fields in the leader's INFO reply with this node's values,
    and correct its numbers of clients and its role. Used when this node has forwarded the client's INFO, with
    the words `args`, to the leader."""
    about_port = ("tcp_port", "listener0", "availability_zone", "tls_", "native_")
    facts = host.facts()
    if (
        host.engine_host is not None
        and not host.is_primary
        and info.asks_for_role(args, client.record.library)
    ):
        reply = info.as_replica(reply, host.engine_host.replicas.replication())
    reply = change_text(reply, partial(client_counts.with_each_client_once, facts))
    return info.with_facts({name: fact for name, fact in facts.items() if name.startswith(about_port)}, reply)


def _reset(host: EngineHost, reply: bytes) -> bytes:
    """Reset the node's statistics if the engine accepted CONFIG RESETSTAT. Returns the reply."""
    if reply == OK:
        host.info.reset()
    return reply
