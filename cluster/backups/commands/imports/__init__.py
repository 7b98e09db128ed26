"""Imports the RDB files of any Redis or Valkey into an empty or a new cluster.

    inputs.py       finds the files that the user named, and recognizes those that are not RDB files
    engine.py       what the cluster's engine reads: versions and module types
    survey.py       reads every file, and refuses the import if a key cannot be imported
    duplicates.py   finds keys that are in more than one file
    permissions.py  checks that the user may do all that the import needs
    convert.py      rewrites a file that the engine does not read
    run.py          runs these steps, then hands the files to a restore

Nothing is written to the cluster before all files have passed. A dry run stops at that point.
"""
