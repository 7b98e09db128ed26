"""TLS, IAM tokens, encryption keys and the network allowlist."""
