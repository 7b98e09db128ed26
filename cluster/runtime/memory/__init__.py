"""How much memory a node may use, and the default `maxmemory` that follows from it."""
