"""The Helm chart under real kubelets: `make test-kubernetes`."""
