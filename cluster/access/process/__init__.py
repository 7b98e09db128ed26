"""The part of logins that needs I/O in a node: the check of IAM tokens."""
