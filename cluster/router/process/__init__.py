"""The I/O of `azimuth router`. Its decisions are in cluster/router/."""
