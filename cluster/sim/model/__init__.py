"""`ModelEngine`: an in-memory engine without I/O, for the simulator and for tests.

It implements a few dozen commands with Valkey's replies and effects. It passes the same contract tests as
Valkey (tests/engine/test_contract.py) and is compared with it command by command
(tests/sim/model/test_differential.py). `commands` holds Valkey's exact COMMAND entries for those commands.
"""
