"""`ModelEngine`: an engine in memory for the simulator and for tests. Pure.

A few dozen commands with Valkey's replies and Valkey's effects. It is held to the same contract tests as the
real thing (tests/engine/test_contract.py) and compared with it command by command
(tests/sim/model/test_differential.py). `commands` is the COMMAND table of what it understands, word for word
Valkey's.
"""
