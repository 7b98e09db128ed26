"""A TCP load balancer on loopback, in the role of a Kubernetes Service."""

from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager

from azimuth.cluster.live.load_balancer import Address, LoadBalancer


@contextmanager
def load_balancer(backends: Sequence[Address]) -> Iterator[str]:
    """Run a load balancer in front of `backends`, and yield its HOST:PORT."""
    with closing(LoadBalancer(lambda: backends)) as balancer:
        yield "{}:{}".format(*balancer.address)
