"""The long checks: `make test-release` confirms with fixed inputs, and `make soak` searches with new ones.

`checks` lists the checks of a release, `real_nodes` chooses their tests on real nodes, and `runner` runs them
on one commit. `searches` lists the kinds of search, and `soak` runs them and keeps their failures. `commands`
runs one command for either.
"""
