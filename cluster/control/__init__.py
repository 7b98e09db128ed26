"""The operator's side of a cluster: the code with which `azimuth` commands manage nodes from outside.

`local` starts and stops node processes and reports their status, `admin_client` calls their Admin service,
`monitoring` collects metrics, events and logs, and `snapshots` manages user snapshots. `local.launcher` is
the platform on which the commands of cluster/operations/ change a real cluster.

A node imports none of this package. For its daily snapshot it starts a process that does.
"""

import azimuth.cluster.runtime  # noqa: F401  settings of gRPC, which it reads when it is first imported
