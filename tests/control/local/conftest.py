from tests.support.launcher_fixtures import here, make_launcher, options

__all__ = ["here", "make_launcher", "options"]
