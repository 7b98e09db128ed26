"""Algorithms and result types that several checkers share."""
