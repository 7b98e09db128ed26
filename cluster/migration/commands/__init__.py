"""The logic of `azimuth replication`: live migration from a Redis, a Valkey or another Azimuth cluster.

* url.py: parses the source's URL.
* target.py: the requests to this cluster's primaries.
* report.py: combines the shards' states into one report.
* progress.py: polls that report until the migration has caught up.
* preflight.py: the checks before a migration starts.
* start.py, promote.py: the commands. Each can be repeated after an interruption.

The nodes hold all state and make all connections to the source (cluster/migration/process).
"""
