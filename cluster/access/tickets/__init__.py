"""Lets the login of a forwarded client outlast its password. docs/internals/logins.md explains the design.

| module | owns |
|---|---|
| `ticket.py` | the fields of a ticket, and its signature |
| `protocol.py` | the commands with which a forwarder obtains, uses and renews tickets |
| `keys.py` | the signing keys, and their rotation |
| `revocations.py` | the tickets that a change of users or CLIENT KILL has ended |
| `service.py` | the validity of a ticket, and the tickets of this node's sessions |
| `commands.py` | the commands that issue, use, renew or revoke tickets |
"""
