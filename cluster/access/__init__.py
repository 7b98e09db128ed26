"""Users, their permissions, and logins. docs/internals/logins.md explains the design.

Read the files in this order:

1. The record: acl.py defines users and ACLs, and access_string.py parses their rules. operations.py changes
   them in a running cluster, with the rule for passwords in passwords.py.
2. A login at a node: authentication.py checks it against the newest committed record. user_log.py proposes
   and applies that record, and ends the logins that no longer hold. acl_log.py lists the refused logins.
3. Permissions: engine_users.py configures the users in the engine, which enforces their rules, as extended by
   acl_rules.py. authority.py authorizes changes of the cluster, with the message of confirmation.py.
   staleness.py limits how long a node serves clients without such a confirmation.
4. A forwarded login: node_tokens.py identifies the forwarder, tickets/ lets the login outlast its password,
   and router/ checks logins at a router, which knows no users.

All of this is pure. process/ verifies IAM tokens with a file of access keys.
"""
