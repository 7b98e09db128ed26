"""The log archive (cluster/archive/) in a simulated run.

store.py    an object store in memory that fails, and the worker through which a node writes to it
history.py  the true history of each shard, recorded outside the nodes
checker.py  restores times with the product's planner and reader, and compares them with that history
promises.py checks that the times which were listed as restorable stay so
run.py      turns archiving on, injects the store's faults, and runs the checks
"""
