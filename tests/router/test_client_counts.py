"""INFO at a forwarder counts each client once, however many shards report it."""

from azimuth.cluster.front.commands.client_counts import OWN_FIELD, with_each_client_once
from azimuth.cluster.front.protocol.resp import encode_bulk
from azimuth.cluster.router import merged_info

OWN = {OWN_FIELD: "forwarder_own", "connected_clients": 7, "tracking_clients": 1}


def merged(*shards: str) -> list[bytes]:
    replies = [encode_bulk("\r\n".join(["# Clients", *one.split(), ""]).encode()) for one in shards]
    return with_each_client_once(OWN, merged_info.info(replies)).split(b"\r\n")[2:-2]


def test_own_clients_are_exact_and_those_of_other_routers_count_once():
    assert merged(
        "connected_clients:6 tracking_clients:3 forwarder_own:clients=2,tracking=1 "
        "forwarder_b:clients=3,tracking=2",
        "connected_clients:5 tracking_clients:3 forwarder_own:clients=1,tracking=1 "
        "forwarder_b:clients=2,tracking=2",
    ) == [b"connected_clients:%d" % (7 + 3 + 1 + 2), b"tracking_clients:3"]


def test_totals_of_nodes_that_name_no_forwarder_are_added_up():
    assert merged("connected_clients:6", "connected_clients:5") == [b"connected_clients:11"]
