"""`azimuth serve`: any number of clusters under one directory, a console and MemoryDB's API in front of them.

    app.py        one port: access checks, and where a request goes
    server.py     uvicorn, and how it ends
    guards.py     Host, Origin, token, login
    registry.py   which clusters there are
    service.py    the registry, and the jobs that change its clusters
    records.py    what is remembered, in SQLite
    jobs.py       long work, one piece after the other for a cluster
    operations.py       what that work is: functions of cluster/control/ under a name
    api/          MemoryDB's operations
    console/      the page

The service owns nothing that a cluster needs. It may die at any moment: nodes are processes of their own, a
cluster's directory says what it is, and the records say what was being done, which then goes on.
"""
