"""The sockets, peer connections and disk thread on which a simulated node runs the real data loop."""
