"""The consistency check: the members of a shard must hold the same values at the same log offset.

| module | job |
|---|---|
| `compare` | compares all keys, by digest or by the rules of value_types/ |
| `members` | runs the same commands on the primary and on its replicas at one offset |
| `engine_reads` | runs such commands on the node's own engine |
| `checker` | repeats the check in the background, runs it on demand, and remembers the mismatches |

docs/operate/consistency.md describes what is compared and what that costs.
"""
