"""Small files that record a fact about a node or a shard.

Those in a node's data directory are explained in node/data_directory/files.py. Shared markers are in
`markers/` beside cluster.toml, and are named `CLUSTER_ID.SUBJECT.KIND`:

    SHARD.new          the shard's first start is requested (cluster/operations/first_start.py)
    SHARD.formed       that request is used up
    NODE.supervised    a supervisor runs the node (cluster/control/local/cluster_directory.py)
"""

import os
from pathlib import Path
from urllib.parse import quote

from azimuth.cluster.node.data_directory.files import FORMED_NAME
from azimuth.cluster.system.directory import make_directories, sync_directory

MARKERS_NAME = "markers"
NEW, FORMED, SUPERVISED = "new", FORMED_NAME, "supervised"


def is_marked(data: Path, name: str) -> bool:
    return (data / name).exists()


def create_empty(path: Path) -> None:
    """Create the empty, private file `path` unless it exists, without syncing its directory."""
    os.close(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600))


def shared_marker(config_directory: Path, cluster_id: str, subject: str, kind: str) -> Path:
    """Return the path of a marker file in the `markers/` directory beside cluster.toml. `subject` is a shard
    id or node id. `kind` names the recorded fact, such as "formed" for a bootstrapped shard."""
    return config_directory / MARKERS_NAME / quote(f"{cluster_id}.{subject}.{kind}", safe="")


def mark_shared(path: Path) -> None:
    """Create the empty marker file `path` and its parent directories durably, unless the file exists. Raises
    OSError."""
    if not path.exists():
        make_directories(path.parent)
        create_empty(path)
        sync_directory(path.parent)
