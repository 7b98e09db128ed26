"""Five small programs for `azimuth scenario run --app`, each with one common mistake and its correction.

python programs.py NAME faulty|corrected HASH_TAG
"""

import os
import socket
import sys
import time
from contextlib import suppress

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

ERRORS = (redis.RedisError, redis.exceptions.RedisClusterException)
TIMEOUT_S = 2.0
COUNT_ONCE = "if redis.call('SADD', KEYS[2], ARGV[1]) == 1 then redis.call('INCR', KEYS[1]) end return 1"


def turns():
    """Yield 1, 2, 3 … until the scenario is over."""
    turn = 0
    while not os.path.exists(os.environ["AZIMUTH_DONE_FILE"]):
        turn += 1
        yield turn
        time.sleep(0.02)


def connect(timeout_s=TIMEOUT_S):
    options = {"socket_timeout": timeout_s, "socket_connect_timeout": timeout_s}
    return redis.RedisCluster.from_url(os.environ["AZIMUTH_URL"], retry=Retry(NoBackoff(), 0), **options)


def retried(command, *arguments):
    while True:
        with suppress(*ERRORS):
            return command(*arguments)
        time.sleep(0.05)


def no_error_handling(key, corrected):
    db = connect()
    for turn in turns():
        if corrected:
            retried(db.set, key, turn)
        else:
            db.set(key, turn)


def no_timeout(key, corrected):
    db = connect(TIMEOUT_S if corrected else None)
    for turn in turns():
        retried(db.set, key, turn)


def retries_incr(key, corrected):
    db = connect()
    for turn in turns():
        if corrected:
            retried(db.eval, COUNT_ONCE, 2, key, f"{key}:counted", turn)
        else:
            retried(db.incr, key)
    count = int(retried(db.get, key))
    assert count == turn, f"{turn} increments have counted {count} times"


def loses_a_job(key, corrected):
    db, taken, done = connect(), f"{key}:taken", f"{key}:done"
    for turn in turns():
        retried(db.rpush, key, turn)
        if corrected:
            while retried(db.lmove, key, taken):
                pass
            for job in retried(db.lrange, taken, 0, -1):
                retried(db.sadd, done, job)
                retried(db.lrem, taken, 0, job)
        else:
            while job := retried(db.lpop, key):
                retried(db.sadd, done, job)
    lost = turn - retried(db.scard, done)
    assert not lost, f"{lost} of {turn} jobs are lost"


def never_reconnects(key, corrected):
    first = address = (os.environ["AZIMUTH_HOST"], int(os.environ["AZIMUTH_PORT"]))
    connection = None
    for turn in turns():
        try:
            connection = connection or socket.create_connection(address, TIMEOUT_S)
            connection.sendall(f"SET {key} {turn}\r\n".encode())
            if not (reply := connection.recv(1000).decode()):
                raise ConnectionError
            if reply.startswith("-MOVED"):
                host, port = reply.split()[2].split(":")
                address, connection = (host, int(port)), None
        except OSError:
            if corrected:
                address, connection = first, None


PROGRAMS = {
    each.__name__: each
    for each in (no_error_handling, no_timeout, retries_incr, loses_a_job, never_reconnects)
}

if __name__ == "__main__":
    name, version, tag = sys.argv[1:]
    PROGRAMS[name](f"{{{tag}}}data", version == "corrected")
