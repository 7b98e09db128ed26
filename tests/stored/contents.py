"""What the recorder and the test share: the users of a stored cluster, and a description of its contents."""

import json
from pathlib import Path
from typing import Any

CLUSTERS = Path(__file__).with_name("clusters")
PASSWORDS = {"admin": "the-password-of-the-admin", "reader": "the-password-of-the-reader"}
ADMIN = {"username": "admin", "password": PASSWORDS["admin"]}
# The names in the unpacked directory.
CLUSTER, MASTER_KEYS = "cluster", "master.keys"
SNAPSHOT = "saved"


def read_contents(client: Any) -> dict[str, Any]:
    """Return the type, expiry time and value of each key, and the code of each library, as JSON values."""
    keys = sorted(client.keys(target_nodes=client.PRIMARIES))
    assert len(keys) == len(set(keys)), "two shards show the same key"
    contents = {key: [client.type(key), client.pexpiretime(key), _read_value(client, key)] for key in keys}
    libraries = [
        client.get_redis_connection(node).function_list(withcode=True) for node in client.get_primaries()
    ]
    codes = [sorted(library[-1] for library in of_shard) for of_shard in libraries]
    assert all(of_shard == codes[0] for of_shard in codes), "the shards have different functions"
    normalized: dict[str, Any] = json.loads(json.dumps({**contents, "(libraries)": codes[0]}))
    return normalized


def _read_value(client: Any, key: str) -> object:
    match client.type(key):
        case "string":
            return client.get(key)
        case "list":
            return client.lrange(key, 0, -1)
        case "set":
            return sorted(client.smembers(key))
        case "zset":
            return client.zrange(key, 0, -1, withscores=True)
        case "hash":
            fields = client.hgetall(key).items()
            return {name: [value, *client.hpexpiretime(key, name)] for name, value in sorted(fields)}
        case "stream":
            groups = {
                group["name"]: client.xpending(key, group["name"]) for group in client.xinfo_groups(key)
            }
            return [client.xrange(key), groups]
    raise AssertionError(f"{key} has an unknown type")
