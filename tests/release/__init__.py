"""`make test-release`: `checks` lists the long checks, and `runner` runs them on one commit."""
