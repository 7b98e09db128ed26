"""The types of values, and how each is compared, split and written. This package is pure.

table.py         one row for each type
comparison.py    the reads that compare two copies of a value, and when their replies count as equal
json_numbers.py  the tolerance for the floats of JSON documents

Snapshots, restores, imports, live migration and the consistency check all use the table. The rdb package
decodes the encodings of these types, and splits large values into commands.
"""
