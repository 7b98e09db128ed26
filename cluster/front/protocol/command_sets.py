"""Commands that sessions treat in a way of their own, by their full names."""

REMEMBERED = frozenset({"client|caching", "client|no-touch", "client|tracking"})  # for one connection
NOTED = REMEMBERED | {"select"}  # the session has to know how the engine has taken it
MAY_ONLY_READ = frozenset({"eval", "evalsha", "fcall", "pfcount"})  # the engine of a replica refuses writes
SCRIPTS = frozenset({"eval", "evalsha", "fcall"})  # those that may write
# Without a key they may change any.
CHANGES_ANY = frozenset({"flushall", "flushdb", "eval", "evalsha", "fcall"})
OF_ALL_NODES = frozenset({"client|kill", "client|list"})
IN_SLOTS = frozenset({"cluster|countkeysinslot", "cluster|getkeysinslot"})
# WAIT speaks of every earlier write of its connection; HELLO and RESET change how later replies look, CLIENT
# REPLY whether there are any, AUTH whose commands follow.
ANSWERED_ALONE = frozenset({"wait", "waitaof", "hello", "reset", "auth", "client|reply"})
LEAVING = frozenset({"quit", "reset"})  # act at once, inside a transaction as well
IN_RESP2_SUBSCRIBED = frozenset({"ping", "quit", "reset"})  # besides the commands of pub/sub
ON_ITS_CONNECTION = REMEMBERED | {"client|getredir", "client|trackinginfo"}
# About the connection itself: also a node that passes its clients' commands on answers these.
ON_THE_SPOT = frozenset({
    "asking", "auth", "azimuth.client", "client|capa", "client|getname", "client|id", "client|info",
    "client|no-evict", "client|reply", "client|setinfo", "client|setname", "echo", "hello", "monitor", "ping",
    "quit", "readonly", "readwrite", "reset", "select",
})  # fmt: skip
