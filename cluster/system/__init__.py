"""What nodes, routers and the operator's commands all need of the machine.

| module | contents |
|---|---|
| config.py, config_options.py, allowed_commands.py | cluster.toml, and the validation of its options |
| text_files.py | the reader for all text files that users supply |
| directory.py, socket_directory.py, markers.py | private directories, and small files that record a fact |
| scratch_directory.py | temporary directories that are removed even after SIGKILL |
| store_identity.py, volumes.py | tell a store of backups from an empty mount point |
| security/ | TLS, encryption keys and the network allowlist |
| valkey/ | the engine's executable, its modules and its parameters |
| child_command.py | child processes that die with their node |
| aws_client.py, aws_errors.py | the client for AWS services |
"""
