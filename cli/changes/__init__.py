"""The commands that read the log: `azimuth changes` and `azimuth undo`."""
