"""An import of one file, for tests that need data in a cluster."""

from azimuth.cluster.backups.commands.imports.run import import_files


def import_file(path, launcher, options, report):
    """Import the RDB file `path`, and return the statistics of its restore."""
    return import_files([str(path)], launcher, options, report).restored
