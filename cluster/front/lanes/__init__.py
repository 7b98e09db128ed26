"""The connections (lanes) on which clients' commands reach the engine."""
