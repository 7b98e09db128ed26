"""Brings the node up to date from a gRPC handler."""

import asyncio

from azimuth.cluster.node import Node


def refresh_in_handler(node: Node) -> None:
    """Call `node.refresh`, and pass any exception to the event loop's handler, which ends the process.

    A refresh writes and applies entries. gRPC would only return the exception to its caller, and the node
    would continue without the entries that it had taken from Raft.
    """
    try:
        node.refresh()
    except Exception as error:
        context = {"message": "refreshing the node failed", "exception": error}
        asyncio.get_running_loop().call_exception_handler(context)
        raise
