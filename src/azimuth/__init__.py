"""Azimuth's import packages: `azimuth.cluster`, `azimuth.cli` and `azimuth.scenarios`.

The folders stand at the top of the repository; here are links to them. So a program that installs
Azimuth can have packages `cluster` and `cli` of its own.
"""

__version__ = "0.8.0.dev0"
