"""The names of the cluster-wide settings that a node reads itself.

They have a module of their own, so that the command line can use them without importing the node.
"""

from typing import Final

ALLOWED_COMMANDS: Final = "commands.allow"  # full names in lower case, separated by spaces
ARCHIVE_SETTINGS: Final = ("snapshots.archive_days", "snapshots.store")
AUTO_HANDOVER: Final = "auto_handover"  # "false" keeps a slow primary
DAILY_LINEAGE: Final = "daily_lineage"  # see backups/commands/automatic.py
NETWORK_ALLOW: Final = "network.allow"  # networks, separated by spaces
PARAMETER_PREFIX: Final = "parameters."  # of the settings that are engine parameters
PREFERRED_REGION: Final = "preferred_region"  # "" means that no region is preferred
SHARD_VERSION_PREFIX: Final = "features."  # see shard_version.py; operators do not see these settings
STORE_PREFIX: Final = "stores."  # followed by a location; the value is the identity of the store there
STREAM_PREFIX: Final = "streams."  # see changes/begun_streams.py; operators do not see these settings
UNFINISHED_PREFIX: Final = "unfinished."  # see operations/unfinished.py
SUPERSEDED: Final = PARAMETER_PREFIX + "min-replicas-to-write"  # see write_stop.py
LOGINS_ANNOUNCED: Final = UNFINISHED_PREFIX + "logins"  # see access/staleness.py; a version of the users
MAINTENANCE: Final = UNFINISHED_PREFIX + "maintenance"  # see maintenance_claims.py
WRITE_STOP: Final = UNFINISHED_PREFIX + "deletion"  # see write_stop.py; the value is a time in Unix ms
