"""All clients of a node: routing, waiting, forwarding and their lanes."""
