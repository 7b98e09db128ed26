"""What all clients of one process share, at a node and at a router: their records, limits and queues."""
