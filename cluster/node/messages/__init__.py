"""Published messages for subscribers that must get each of them once, across a failover.

| module | job |
|---|---|
| `service.py` | the open subscriptions, and the decision whether one can be resumed |
| `committed_lane.py` | one subscriber's engine connection, whose output waits for the commit |
| `replay.py` | reads from the log the messages that subscribers have missed |
| `publishers.py` | finds the commands whose replies wait for the relay |
| `relay.py` | sends this shard's messages to the other shards until they are confirmed |
| `relay_positions.py` | publishes the other shards' messages once and in order |
| `confirmations.py` | the confirmations, and the reports of lost messages |
"""
