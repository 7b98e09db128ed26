from tests.support.engine_fixtures import kind, make, make_valkey

__all__ = ["kind", "make", "make_valkey"]
