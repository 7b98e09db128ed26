"""The part of slot moves that belongs to a node's network code."""
