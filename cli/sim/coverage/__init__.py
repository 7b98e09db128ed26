"""`azimuth sim sweep --coverage`: which lines and marks of the product a sweep has reached.

`c_lines` builds the extension with gcov's counters, and `worker` runs seeds with that build. `python_lines`
uses coverage.py for the pure packages, and `marks` finds all marks in the source. `measurement` combines
them into a report.
"""
