"""Connections on which a follower or a router forwards its clients' commands to a primary."""
