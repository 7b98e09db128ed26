"""A node's part of `azimuth top`. It works only during a request, and keeps no state between two.

| module | owns |
|---|---|
| `request.py` | one request: the engine's figures, the slow commands, and which key names may be shown |
| `command_sample.py` | the sample of clients' commands, for the hottest keys and the busiest clients |
| `key_sizes.py` | the paced scan for the biggest keys |

cluster/control/monitoring/top.py combines the replies of all nodes.
"""
