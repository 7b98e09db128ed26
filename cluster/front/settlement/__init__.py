"""Settles forwarded writes whose connection is lost, so that their clients see neither an error nor a doubled
write. docs/internals/settlement.md explains the design.

| module | owns |
|---|---|
| `protocol.py` | the commands between a forwarder and a primary |
| `binding.py` | the state of a forwarder's connection at the primary |
| `refusals.py` | the errors after which a router sends a command again |
| `forwarding_lane.py` | the numbering of one client's commands at the forwarder |
| `resumption.py` | the settlement of one lost connection |
| `settler.py` | the keys of connections, and the wait for the next primary |

The primary's records are written by shard/ledger.py, and looked up by node/settlement/.
"""
