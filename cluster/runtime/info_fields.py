"""The fields of INFO that only the shell knows: the node's process, its certificates and its snapshots."""

import os
import resource
import sys
import time
from pathlib import Path

from azimuth.cluster.front.commands.info import Plus
from azimuth.cluster.node.node import Node
from azimuth.cluster.system.security.tls import Reloaded

HOLDS_SHARED_STATE = False


def process_facts(node: Node, config_path: Path, tls: Reloaded | None) -> dict[str, object]:
    used = resource.getrusage(resource.RUSAGE_SELF)
    facts: dict[str, object] = {
        "process_id": os.getpid(),
        "executable": sys.executable,
        "config_file": config_path.absolute(),
        "used_cpu_user": Plus(used.ru_utime),
        "used_cpu_sys": Plus(used.ru_stime),
    }
    if (snapshots := node.snapshots) is not None:
        facts |= {"rdb_saves": snapshots.made, "rdb_bgsave_in_progress": int(snapshots.job is not None)}
        if snapshots.newest is not None:
            facts["rdb_last_save_time"] = snapshots.newest.created_ms // 1000
    if tls is not None:
        facts["listener0"] = "name=tls,bind={},port={}".format(*node.spec.client_listener)
        own, authority = tls.certificates()
        for role, certificate in (("server", own), ("client", own), ("ca", authority)):
            serial, ends = certificate.serial_number, certificate.not_valid_after_utc.timestamp()
            digits = f"{serial:X}"
            facts[f"tls_{role}_cert_serial"] = "0" * (len(digits) % 2) + digits  # as OpenSSL prints it
            facts[f"tls_{role}_cert_expires_in_seconds"] = max(0, int(ends - time.time()))
    return facts
