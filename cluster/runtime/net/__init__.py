"""Sockets: listeners, client connections, and gRPC between nodes."""
