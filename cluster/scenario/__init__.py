"""Scenarios, and the judgement of a run. Simulated and live runs share all of it.

Read the files in this order:

1. The file: schema.py defines a scenario, parser.py reads one, and document.py lets programs build one.
2. Its steps: steps.py schedules them, operations.py maps them to the operator's commands, and effects.py
   records what each did. snapshots.py decides which scenarios take frequent snapshots.
3. Its clients: workloads/ generates their operations, and records the history.
4. The judgement: checkers/ examines the history, excuses.py lists every case in which a check reports
   nothing, and result/ computes the verdict and the figures.

Only faults and clients exist twice, in cluster/sim/ and cluster/live/.
"""
