"""The operations that simulated clients send, and the history that records them."""
