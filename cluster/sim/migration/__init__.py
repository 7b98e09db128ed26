"""Simulated live migrations: the cluster follows a modelled server under faults, and is then promoted.

| module | contents |
|---|---|
| `source` | a server that is written to, with a backlog, failovers and restarts |
| `links` | the nodes' replication connections to such servers |
| `migration` | the operator who starts and promotes, and the choice of runs |
| `checker` | the comparison of each committed position with the source's data at that position |
"""
