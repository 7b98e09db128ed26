"""The interface to a Redis engine. `protocol` defines `Engine`, `EngineEvents` and `Lane`, with their states
and guarantees.

There are two implementations: `azimuth.cluster.runtime.valkey.engine.ValkeyEngine` drives a real engine, and
`azimuth.cluster.sim.model.engine.ModelEngine` is an in-memory model.
"""
