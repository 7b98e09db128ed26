from tests.deploy.simulated_hosts import bare_hosts

__all__ = ["bare_hosts"]

# These tests run only if the command line names their folder, as `make test-kubernetes` does.
collect_ignore = ["real_kubelets"]
