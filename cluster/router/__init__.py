"""`azimuth router` without I/O: a forwarder beside the application that makes a cluster look like one Redis.

A router serves each client with the `Session` of a node (front/session/), as a follower of a plain cluster
does. It has no engine and no users, and stores nothing.

| module | owns |
|---|---|
| `router.py` | the sessions, and the services that they need |
| `command_filter.py` | one client's logins, and the commands that a router refuses |
| `cluster_view.py` | the router's knowledge for its forwarder (forwarder/forwarder.py) |
| `routing_lane.py`, `requests.py` | in a sharded cluster: each command's shard |
| `redirects.py` | which commands run again after a redirect or a lost reply |
| `in_flight.py` | the order of one client's commands for several shards |
| `cross_slot.py`, `splitting.py` | which commands with keys in several slots are refused or split, and how |
| `keyless.py`, `keyspace.py`, `merged_replies.py` | how a command without a key covers all shards |
| `merged_info.py`, `merged_diagnostics.py` | the figures of INFO, SLOWLOG and the like for all shards |
| `known_scripts.py` | the scripts that clients have sent, for shards that lack them |
| `monitor.py` | the connections of a client that runs MONITOR |
| `poller.py`, `routing_table.py` | the nodes' reports; the primaries and slots that follow from them |
| `running_clock.py` | the time that the router's timeouts count |
| `zone_reads.py` | the replicas in the router's zone that get reads, and the connections to them |
| `active_clients.py` | the reports that keep those readers from seeming idle to the primaries |
| `status.py` | the figures for the metrics and the readiness check |
| `native_host.py` | the callbacks of the native path, which forwards data commands in C |
| `returned_commands.py` | the commands that the native path gives back after a redirect or a lost reply |
| `host.py` | the interface to the shell, and the settings |
| `process/` | that shell: sockets, TLS, metrics and the data thread |

Its logins are in cluster/access/router/.
"""
