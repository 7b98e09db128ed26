"""Temporary clusters of real processes, the operator's actions on them, and the result of a run."""
