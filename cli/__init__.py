"""The `azimuth` command. It only parses arguments (with click) and prints results (with rich).

    main      the commands, and how errors become one line
    views     tables and live views, out of plain data

What the commands do is in cluster/control and cluster/live. Nothing here decides about
the cluster.
"""
