"""The `azimuth sim` commands."""
