from tests.support.store_fixtures import bucket, place

__all__ = ["bucket", "place"]
