"""The operator's side of a cluster: the code with which `azimuth` commands manage nodes from outside.

`local` starts and stops node processes and reports their status, `admin_client` calls their Admin service,
and `monitoring` collects metrics, events and logs. `local.launcher` is the platform on which the commands of
cluster/operations/ change a real cluster. The commands of a feature are in its own folder.

A node imports none of this package. For its daily snapshot and its archive it starts processes that do.
"""

import azimuth.cluster.runtime  # noqa: F401  settings of gRPC, which it reads when it is first imported
