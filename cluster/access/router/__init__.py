"""Logins at a router, which has no engine and so asks the nodes."""
