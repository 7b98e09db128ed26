"""The deterministic simulator: the product's own code in a world with one seed, one clock and one queue.

    outcome = Simulation(draw_config(seed)).run()      # simulation.py, sim/faults/swarm.py
    outcome = run_scenario(scenario, seed)             # scenario_run.py

What is real: `cluster/node/` and everything that it imports (Raft core, shard, front), the journal's format
and recovery, RESP between client and node. What is simulated: the network between nodes, the network to the
clients, the disk under the journal, the clocks, the engine (`cluster/sim/model/engine.py`, held to the same
contract tests as Valkey), the event loop's turns. What is not in it: `cluster/runtime`, so gRPC, the WAL's
thread, asyncio, Valkey itself; those have tests with real processes.

| module | owns |
|---|---|
| `world` | time, the event queue, the trace hash |
| `clock`, `network`, `disk`, `wal` | the machine room, with its faults |
| `model` | the engine |
| `log_handoff`, `frames` | the native path's sockets and disk thread |
| `environment`, `cluster` | what all parts of a run share; the same with machines and history |
| `process` | machines and lives of processes; the `Host` of a node; kill points |
| `subjects` | what is put in: azimuth, or what it is compared with |
| `client`, `workloads`, `history` | clients as people use them; what they do; what they saw |
| `faults`, `swarm`, `config` | what is done to it; all of it drawn from a seed |
| `scenario*` | the same from a file |
| `safety`, `checkers` | what must hold: at every instant, and of the whole history |
| `simulation` | the phases of a run, and its verdict |
| `deadlines`, `availability` | how long a healed cluster may take; when each shard served |
| `sweep`, `shrink`, `replay`, `compare`, `drills` | many runs; the smallest failing one; several subjects |

Determinism: nothing here or above reads a clock, the order of a set, `hash()` or `id()`; every random number
comes from a `random.Random` with a seed; integers for time. `azimuth sim determinism` runs seeds twice under
different PYTHONHASHSEED and compares trace hash and last random number.
"""
