"""Availability zones: which node is where, and whether the loss of one of them can be survived. Pure.

`topology` describes a cluster (shards, nodes, AZs, slots), plans a new one and judges a given one.
Left out: the health of AZs and failover plans.
"""
