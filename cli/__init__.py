"""The `azimuth` command. This package only parses arguments (with click) and prints results (with rich).

`main` is the entry point and turns errors into exit codes, `commands` lists all commands, and the subpackages
define them by topic. The logic behind the commands is in cluster/control and cluster/live.
"""
