"""One client's connection and its state."""
