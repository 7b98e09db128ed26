"""A follower of a plain cluster never claims the role for which clients look with INFO replication."""

from azimuth.cluster.front.commands.info import Replication, as_replica
from azimuth.cluster.front.protocol.resp import encode_bulk


def test_follower_that_has_lost_its_leader_before_the_reply_arrives_is_no_master():
    reply = as_replica(encode_bulk(b"# Replication\r\nrole:master\r\nconnected_slaves:2\r\n"), Replication())
    assert b"\nrole:slave\r\n" in reply and b"\nmaster_link_status:down\r\n" in reply
