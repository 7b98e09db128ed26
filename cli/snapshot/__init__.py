"""The `azimuth snapshot` commands."""
