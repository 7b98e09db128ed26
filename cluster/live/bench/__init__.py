"""`azimuth bench`: measures Azimuth and its alternatives (the peers) in one run on one machine.

Rules (docs/reference/performance.md has the reasons):
1. All sides alternate, round by round, so that noise affects them equally. Results are medians.
2. The same load generator drives all sides with the same bytes. It runs in separate processes.
3. The peers use the same Valkey binary as Azimuth's engine; etcd is Debian's.
4. Percentiles are computed from every latency, not from samples.
5. A round in which any command failed is discarded.
6. Only the measured side uses the CPU: the Azimuth cluster is paused while a peer is measured.

    catalog     the table of measurements, P1 to P12
    run         settings, progress, and the loop that alternates the sides
    throughput  P1 to P5, P11, P12       failover  P6          scaling  P8          recovery  P10
    targets     the interface of a system under load; see `azimuth`, `baselines` and `etcd`
    generator   the load generator and its launcher; `latencies` has its histograms
    results     medians, ratios and table rows; `report` renders them, `machine` describes the host
"""
