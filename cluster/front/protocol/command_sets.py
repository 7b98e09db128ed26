"""Sets of commands that sessions handle specially, by full name (`container|subcommand`)."""

# They set state in the engine for one connection.
REMEMBERED = frozenset({"client|caching", "client|no-touch", "client|tracking"})
AWAITED = REMEMBERED | {"script|load"}  # the client's next command waits for the reply to one of these
NOTED = REMEMBERED | {"select"}  # the session has to see the engine's reply
# Allowed on a replica, whose engine rejects writes
MAY_ONLY_READ = frozenset({"eval", "evalsha", "fcall", "pfcount"})
SCRIPTS = frozenset({"eval", "evalsha", "fcall"})  # the script commands that may write
ALL_SCRIPTS = SCRIPTS | {"eval_ro", "evalsha_ro", "fcall_ro"}
# If one of these declares no key, it may change any key.
CHANGES_ANY = frozenset({"flushall", "flushdb", "eval", "evalsha", "fcall"})
# They write no data, but change the server. If the reply is lost, they are in doubt like a write.
HAS_SIDE_EFFECTS = frozenset({"client|unblock", "config|set", "function|kill", "script|flush", "script|kill"})
OF_ALL_NODES = frozenset({"client|kill", "client|list"})
IN_SLOTS = frozenset({"cluster|countkeysinslot", "cluster|getkeysinslot"})
WAITS = frozenset({"wait", "waitaof"})  # these block until replicas have the client's writes
# See access/tickets/protocol.py.
FOR_TICKETS = frozenset({"azimuth.confirm", "azimuth.login", "azimuth.renew", "azimuth.resume"})
# These wait until nothing else is in flight. WAIT covers every earlier write of its connection, HELLO and
# RESET change the format of later replies, CLIENT REPLY turns replies on or off, and AUTH changes the user.
# PSYNC and SYNC end all replies, and REPLCONF may send none. A report must be newer than a SCAN before it.
ANSWERED_ALONE = (
    WAITS
    | {"azimuth.login", "azimuth.routes", "azimuth.session"}
    | {"hello", "reset", "auth", "client|reply", "psync", "sync", "replconf"}
)
LEAVING = frozenset({"quit", "reset"})  # executed at once, also inside a transaction
NEED_OWN_LANE = REMEMBERED | {"client|getredir", "client|trackinginfo"}
# See front/commands/routes.py and replica_read.py.
FOR_ROUTERS = frozenset({"azimuth.commands", "azimuth.read", "azimuth.routes"})
SETTLEMENT = frozenset({"azimuth.session", "azimuth.settle"})  # see front/settlement/
RESUMES = "azimuth.subscribe"  # see front/forwarding/message_batches.py; the engine checks the channels
CHANGES = "azimuth.changes"  # see front/commands/changed_keys.py; it needs CLIENT TRACKING … BCAST
LOG = "azimuth.log"  # see changes/log_server.py, which checks the permissions
IN_RESP2_SUBSCRIBED = frozenset({"ping", "quit", "reset", RESUMES})  # allowed besides the pub/sub commands
# Every user may run these, because they show no data but the caller's own. The engine's ACL does not know
# them.
NEED_NO_PERMISSION = FOR_ROUTERS | SETTLEMENT | {RESUMES, CHANGES, LOG, "sentinel"}
NEVER_PAUSED = (
    FOR_ROUTERS | {"azimuth.confirm", "azimuth.renew"} | {CHANGES, LOG, "client|unpause"}
)  # or no client could end the pause
# Commands about the connection itself. A node answers them even if it forwards other commands to the leader.
NEVER_FORWARDED = FOR_ROUTERS | FOR_TICKETS | SETTLEMENT | frozenset({
    "asking", "auth", "azimuth.client", "client|capa", "client|getname", "client|id", "client|info",
    "client|no-evict", "client|reply", "client|setinfo", "client|setname", "echo", "hello", "monitor", "ping",
    "psync", "quit", "readonly", "readwrite", "replconf", "reset", "select", "sentinel", "sync", RESUMES,
    CHANGES, LOG,
})  # fmt: skip


def is_module_command(name: str) -> bool:
    """Return whether the lower-case `name` belongs to a module, by its dot. The node's own have one too."""
    return "." in name and not name.startswith("azimuth.")
