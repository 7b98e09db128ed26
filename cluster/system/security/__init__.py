"""TLS, encryption keys and the network allowlist."""
