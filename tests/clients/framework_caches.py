"""Runs the batch operations of Django's cache, django-redis and Flask-Caching, with their default settings.

    python framework_caches.py URL

It ends with an exception at the first wrong result, and leaves no key behind.
"""

import sys

from django.conf import settings
from django.core.cache import caches
from flask import Flask
from flask_caching import Cache

VALUES = {f"item:{number}": [number] for number in range(50)}
KEYS = list(VALUES)


def check_django(cache) -> None:
    assert not cache.set_many(VALUES, timeout=600)
    assert cache.get_many([*KEYS, "missing"]) == VALUES
    cache.delete_many(KEYS[10:])
    assert list(cache.get_many(KEYS)) == KEYS[:10]
    if hasattr(cache, "delete_pattern"):
        assert all(0 < cache.ttl(key) <= 600 for key in KEYS[:10])
        assert cache.delete_pattern("item:*") == 10
    else:
        cache.delete_many(KEYS)
    assert cache.get_many(KEYS) == {}


def check_flask(cache: Cache) -> None:
    assert cache.set_many(VALUES, timeout=600) == KEYS
    assert cache.get_many(*KEYS, "missing") == [*VALUES.values(), None]
    assert cache.delete_many(*KEYS[10:30]) == KEYS[10:30]
    cache.unlink(*KEYS[30:])
    assert [key for key, value in cache.get_dict(*KEYS).items() if value is not None] == KEYS[:10]
    assert cache.clear()
    assert cache.get_many(*KEYS) == [None] * len(KEYS)


def main(url: str) -> None:
    backends = {
        "default": "django.core.cache.backends.redis.RedisCache",
        "django-redis": "django_redis.cache.RedisCache",
    }
    settings.configure(CACHES={name: {"BACKEND": one, "LOCATION": url} for name, one in backends.items()})
    for name in backends:
        check_django(caches[name])
    check_flask(Cache(Flask(__name__), config={"CACHE_TYPE": "RedisCache", "CACHE_REDIS_URL": url}))


if __name__ == "__main__":
    main(sys.argv[1])
