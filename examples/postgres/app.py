"""Keeps the PostgreSQL table `orders` equal to the hashes `order:*`, by reading the change feed's stream.

An entry only tells which keys to read again. That works for every command, also for HINCRBY, whose entry
lacks the result, and a value that is read later is never older than the entry.
"""

import json
import os
import sys
import time

import psycopg
import redis
from psycopg.types.json import Jsonb

PREFIX = "order:"
STREAM = "azimuth:changes:{orders}"
BATCH = 1_000
SCHEMA = """
    SELECT pg_advisory_xact_lock(hashtext('orders'));
    CREATE TABLE IF NOT EXISTS orders (key text PRIMARY KEY, fields jsonb NOT NULL);
    CREATE TABLE IF NOT EXISTS feed_positions (stream text PRIMARY KEY, entry_id text);
"""


def next_id(entry_id):
    series, number = entry_id.split("-")
    return f"{series}-{int(number) + 1}"


def copy_keys(azimuth, postgres, keys):
    """Give the rows of `keys` the current values, or delete them."""
    keys = sorted(key for key in keys if key.startswith(PREFIX))
    for start in range(0, len(keys), BATCH):
        batch, pipeline = keys[start : start + BATCH], azimuth.pipeline(transaction=False)
        for key in batch:
            pipeline.hgetall(key)
        rows = []
        for key, fields in zip(batch, pipeline.execute(raise_on_error=False), strict=True):
            if isinstance(fields, dict):
                rows += [(key, Jsonb(fields))] if fields else []
            elif not str(fields).startswith("WRONGTYPE"):  # a key of another type has no row
                raise fields
        postgres.execute("DELETE FROM orders WHERE key = ANY(%s)", [batch])
        postgres.cursor().executemany("INSERT INTO orders VALUES (%s, %s)", rows)


def copy_all(azimuth, postgres):
    """Copy every order, and return the id of an entry that is older than the copy."""
    newest = azimuth.xrevrange(STREAM, count=1)
    postgres.execute("DELETE FROM orders")
    copy_keys(azimuth, postgres, set(azimuth.scan_iter(f"{PREFIX}*", count=BATCH)))
    return newest[0][0] if newest else "0-0"


def copy_changes(azimuth, postgres, entry_id):
    """Copy the orders that the entries after `entry_id` name, and return the id of the last entry."""
    keys = set()
    for found_id, fields in azimuth.xrange(STREAM, f"({entry_id}", count=BATCH):
        change = json.loads(fields["change"])
        # The ids are consecutive unless entries were trimmed. A flush names no keys.
        if found_id != next_id(entry_id) or not change.get("keys"):
            return copy_all(azimuth, postgres)
        keys.update(key for key in change["keys"] if isinstance(key, str))
        entry_id = found_id
    copy_keys(azimuth, postgres, keys)
    return entry_id


def step(azimuth, postgres):
    """Update the rows and the position in one transaction, and wait for the next entry."""
    with postgres.transaction():
        # The lock on the position makes it safe to run several copies of this program.
        query = "SELECT entry_id FROM feed_positions WHERE stream = %s FOR UPDATE"
        (entry_id,) = postgres.execute(query, [STREAM]).fetchone()
        entry_id = copy_changes(azimuth, postgres, entry_id) if entry_id else copy_all(azimuth, postgres)
        postgres.execute("UPDATE feed_positions SET entry_id = %s WHERE stream = %s", [entry_id, STREAM])
    azimuth.xread({STREAM: entry_id}, count=1, block=2_000)


def main():
    azimuth = redis.from_url(os.environ.get("REDIS_URL", "redis://127.0.0.1:6379"), decode_responses=True)
    with psycopg.connect(os.environ.get("DATABASE_URL", ""), autocommit=True) as postgres:
        with postgres.transaction():
            postgres.execute(SCHEMA)
            postgres.execute("INSERT INTO feed_positions VALUES (%s) ON CONFLICT DO NOTHING", [STREAM])
        while True:
            try:
                step(azimuth, postgres)
            except redis.RedisError as error:  # the transaction was rolled back
                print(f"trying again: {error}", file=sys.stderr)
                time.sleep(0.5)


if __name__ == "__main__":
    main()
