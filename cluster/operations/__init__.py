"""The operator's commands that change a running cluster, without I/O of their own.

Each operation is a synchronous function of a goal and a `Platform`, and decides its next step from the nodes'
reports. The command line, the service, Helm's Jobs, the live runner and the simulator all call these
functions. They differ only in the platform, which has the clock, the operator's files, the nodes' processes
and the transport of admin requests.

An operation may be paused or killed at any call of the platform, and may run beside any other. The simulator
runs several in one process, so modules keep no state, and nothing depends on the order of a set.
"""
