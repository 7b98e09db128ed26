"""What we need of a Redis engine: `protocol` has the interfaces (`Engine`, `EngineEvents`, `Lane`) with their
states and promises.

Two things fill the need: `azimuth.cluster.runtime.valkey.engine.ValkeyEngine` drives a real engine, and
`azimuth.cluster.sim.model.engine.ModelEngine` is one in memory.
"""
