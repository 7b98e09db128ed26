"""`azimuth bench`: measures Azimuth and its alternatives (the peers) in one run on one machine.

Rules (docs/reference/performance.md has the reasons):
1. All sides alternate, round by round, so that noise affects them equally. Results are medians.
   Only `sustained` runs each side once.
2. The same load generator drives all sides with the same bytes. It runs in separate processes.
3. The peers use the same Valkey binary as Azimuth's engine; etcd and twemproxy are Debian's.
4. Percentiles are computed from every latency, not from samples.
5. A failed command or a lost job fails the run. Only a round in which the primary changed is repeated.
6. Only the measured side uses the CPU: the Azimuth cluster is paused while a peer is measured.

    catalog       the table of measurements
    run           settings, progress, and the loop that alternates the sides
    throughput    SET and GET, also with encryption and TLS
    applications  scripts, transactions, queues, streams, pub/sub, replicas, followers, connection
                  handling and job libraries
    routing       a router with TLS, a user and shards, beside twemproxy
    zones         the modes of a router's --read-from, with and without a delay between zones
    many_clients  thousands of connections, hundreds of subscribers, and large values
    quiet_client  the latency of one client beside new connections, large values or messages
    sustained     a minute of writes to a full data set, and the peak memory
    failover, scaling, recovery    write gaps; idle cost; restart and catch-up
    changes       the change feed, and a key's history
    targets       the interface of a system under load; see `azimuth`, `baselines` and `etcd`
    generator     the load generator and its launcher. Its parts are `load`, `workloads`, `connections`,
                  `load_loop`, `meter` and `latencies`
    jobs          runs BullMQ and RQ in place of the load generator
    results       medians, ratios and table rows; `report` renders them, `machine` describes the host
"""
