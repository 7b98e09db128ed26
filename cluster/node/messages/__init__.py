"""Published messages for subscribers that must get each of them once, across a failover.

| module | job |
|---|---|
| `service.py` | the open subscriptions, and the decision whether one can be resumed |
| `committed_lane.py` | one subscriber's engine connection, whose output waits for the commit |
| `replay.py` | reads from the log the messages that subscribers have missed |
| `confirmations.py` | detects messages of other nodes that have not reached the first shard's log |
"""
