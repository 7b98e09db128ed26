"""Availability zones: where nodes are placed, and whether a shard survives the loss of a zone. Pure.

`topology` describes, plans and checks a cluster's layout. `replicas` plans adding or removing a replica,
`balance` spreads primaries over zones, and `auto_replace` chooses a dead node to replace.
"""
