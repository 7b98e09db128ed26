"""`azimuth serve`: manages the clusters under one directory, with a web console and MemoryDB's API.

    app.py            the ASGI application: access checks and routing on one port
    server.py         uvicorn and its shutdown
    guards.py         checks of Host, Origin, token and login
    registry.py       the set of clusters
    service.py        the registry, and the jobs that change its clusters
    records.py        persistent state in SQLite
    status_cache.py   each cluster's cached status
    jobs.py           background jobs, one at a time for each cluster
    operations.py     the kinds of jobs, built on cluster/control/
    access.py         copies users and ACLs into clusters
    audit.py          logs executed and refused requests
    kms_keys.py       key files for KMS key ids
    api/              MemoryDB's operations
    console/          the web console

The service owns nothing that a cluster needs, so it may die at any time. Nodes are separate processes, each
cluster's directory holds its configuration, and unfinished jobs resume from the records.
"""
