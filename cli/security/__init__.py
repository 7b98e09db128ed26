"""Commands for users, certificates, IAM keys, encryption keys and network rules."""
