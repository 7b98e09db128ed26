"""The deterministic simulator. It runs the product's code with one seed, one clock and one event queue.

    outcome = Simulation(draw_config(seed)).run()      # simulation.py, faults/swarm.py
    outcome = run_scenario(scenario, seed)             # scenario_run.py

Real: `cluster/node/` and everything it imports (Raft core, shard, front), the WAL's format and recovery, and
RESP between client and node. Three quarters of the seeds also run the C extension, with the turns of its
data thread and its disk thread, and the peer message codec.

Simulated: the networks between nodes and to clients, the disk, the clocks, event loop turns, and the engine
(model/engine.py, which passes the same contract tests as Valkey).

Not covered: gRPC connections, TLS, races between threads within a turn, asyncio and Valkey itself. Tests with
real processes cover those.

| module | contents |
|---|---|
| `kernel` | scheduler, clocks, network, disk, WAL, trace and run configuration |
| `model` | the model engine |
| `native` | the scheduling of the C extension's threads, and the other ends of their sockets and files |
| `machine` | machines and their processes, the `Host` of a node, kill points |
| `cluster` | the machines and the client history of a run |
| `subjects` | the systems under test: Azimuth and the systems it is compared with |
| `client`, `replica_reader`, `impatient_consumer`, `early_reader`, `racing_clients` | clients |
| `forwarder_checks` | clients that check what a router or a follower promises to one connection |
| `changes` | the readers of the change feed, and their checker |
| `faults` | faults, operator actions, and how a seed chooses them |
| `migration` | live migrations: modelled sources, their links, the operator and the checker |
| `scenario_run` | runs described by a file |
| `invariants` | checks during a run, liveness deadlines, availability measurement |
| `simulation`, `outcome` | the phases of a run, and its result |
| `sweep`, `shrink`, `replay`, `drills` | many seeds, shrinking, replay files, zone failure drills |

Scenarios, workloads, checkers and excuses are in cluster/scenario/, because live runs use them too.

Determinism: neither the simulator nor the code it runs may depend on a real clock, set order, `hash()` or
`id()`. Every random number comes from a seeded `random.Random`, and time is an integer. `azimuth sim
determinism` runs seeds twice with different PYTHONHASHSEED values and compares the trace hash and the last
random number.
"""
