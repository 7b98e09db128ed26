from tests.deploy.simulated_hosts import bare_hosts

__all__ = ["bare_hosts"]
