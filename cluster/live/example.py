"""Runs an example while a zone is lost, and says what its users saw.

An example is a folder in `examples/` with the application (`app.*`), its simulated users (`users.py`) and a
README. `users.py` defines

    PROMISE = "..."      # what must hold at the end
    KEY = "..."          # optional: one that matters most. The zone that serves it is lost
    PLAIN = True         # if the program needs a single Redis instead of a cluster
    PAUSE_S = 0.5        # optional: of a user, between two requests
    PROGRAMS = "node"    # optional: what must be on the PATH

    class Users:
        def visit(self, user: int, turn: int) -> None: ...    # one request; raises if it was not served
        def broken(self, done) -> list[str]: ...              # what does not hold, after these (user, turn)
        def close(self) -> None: ...                          # optional

Each user is a thread. A request that fails is sent again with the same name until it is served, as people and
programs do. So at the end everything that was asked for must be there, once.
"""

import ast
import importlib.util
import os
import shutil
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import asdict, dataclass, field
from importlib import resources
from typing import Any, Final, Protocol

from azimuth.cluster.control.local.up import DEFAULT_AZS
from azimuth.cluster.control.slowness import slowness
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.live.fixture_cluster import AzimuthCluster

USERS: Final = 8
PAUSE_S: Final = 0.02  # of a user, between two requests
CALM_S: Final = 2.0  # before the zone is lost, and after it is back
LOST_S: Final = 4.0
PATIENCE_S: Final = 60.0  # of a user, with one request
ADDRESS: Final = "REDIS_URL"


class Users(Protocol):
    def visit(self, user: int, turn: int) -> None: ...
    def broken(self, done: Sequence[tuple[int, int]]) -> list[str]: ...


@dataclass(slots=True)
class Seen:
    """By all users."""

    done: list[tuple[int, int]] = field(default_factory=list)
    in_vain: list[tuple[int, int]] = field(default_factory=list)
    longest_ms: int = 0
    errors: Counter[str] = field(default_factory=Counter)
    lock: threading.Lock = field(default_factory=threading.Lock)


@dataclass(frozen=True, slots=True)
class ExampleResult:
    example: str
    promise: str
    killed: str | None  # a zone
    requests: int  # that were served
    errors: dict[str, int]  # answers that were none, by kind
    longest_wait_ms: int  # of a request, with all its repetitions
    broken: list[str]

    def as_json(self) -> dict[str, Any]:
        return {**asdict(self), "ok": not self.broken}


def names() -> dict[str, str]:
    """Every example and its title."""
    root = resources.files("azimuth.examples")
    pages = {each.name: each / "README.md" for each in root.iterdir() if (each / "users.py").is_file()}
    return {
        name: page.read_text(encoding="utf-8").partition("\n")[0].removeprefix("# ")
        for name, page in sorted(pages.items())
    }


def constants(name: str) -> dict[str, Any]:
    """Those of an example's `users`, without importing it: that would connect."""
    text = (resources.files("azimuth.examples") / name / "users.py").read_text(encoding="utf-8")
    found: dict[str, Any] = {}
    for each in ast.parse(text).body:
        if isinstance(each, ast.Assign) and isinstance(each.value, ast.Constant):
            found |= {target.id: each.value.value for target in each.targets if isinstance(target, ast.Name)}
    return found


def check_packages(name: str) -> None:
    """ConfigError if a package or a program is missing that the example needs."""
    for program in constants(name).get("PROGRAMS", "").split():
        if shutil.which(program) is None:
            raise ConfigError(f"{name} needs the program {program}: install it, or add it to the PATH")
    files = (resources.files("azimuth.examples") / name).iterdir()
    for file in (file for file in files if file.name.endswith(".py")):
        for each in ast.walk(ast.parse(file.read_bytes())):
            if isinstance(each, ast.ImportFrom) and each.module and not each.level:
                package = each.module.partition(".")[0]
                if importlib.util.find_spec(package) is None:
                    raise ConfigError(f"{name} needs {package}: pip install 'azimuth-db[examples]'")


@contextmanager
def opened(name: str) -> Iterator[Users]:
    """The program and its users. It connects to the address in the environment."""
    users: Users = importlib.import_module(f"azimuth.examples.{name}.users").Users()
    try:
        yield users
    finally:
        getattr(users, "close", lambda: None)()


def run_example(name: str, kill: str | None, say: Callable[[str], None]) -> ExampleResult:
    """`kill`: a zone, "" for the one that hurts most, None for none. Raises AzimuthError if it cannot run."""
    if name not in names():
        raise ConfigError(f"no example {name!r}; there are {', '.join(names())}")
    if kill and kill not in DEFAULT_AZS:
        raise ConfigError(f"no availability zone {kill!r}; the cluster will have {', '.join(DEFAULT_AZS)}")
    check_packages(name)
    known = constants(name)
    plain = bool(known.get("PLAIN"))
    say("starting a cluster")
    cluster = AzimuthCluster.start(shards=1 if plain else 3, plain=plain)
    try:
        zone = None if kill is None else kill or cluster.az_of(known.get("KEY", ""))
        stays = next(az for az in cluster.azs if az != zone)  # of its nodes a program may know one alone
        host, port = cluster.addresses_in(stays)[0]
        os.environ[ADDRESS] = f"redis://{host}:{port}" + ("/1" if plain else "")
        with opened(name) as users:
            seen = use(users, lambda: break_zone(cluster, zone, say), known.get("PAUSE_S", PAUSE_S))
            say("checking the promise")
            broken = users.broken(seen.done)
        broken += [f"request {turn} of user {user} was never served" for user, turn in seen.in_vain]
        promise, errors = known["PROMISE"], dict(seen.errors)
        return ExampleResult(name, promise, zone, len(seen.done), errors, seen.longest_ms, broken)
    finally:
        cluster.close()


def break_zone(cluster: AzimuthCluster, zone: str | None, say: Callable[[str], None]) -> None:
    say(f"{USERS} users are at work")
    time.sleep(CALM_S)
    if zone is not None:
        say(f"{zone} is killed")
        cluster.kill_az(zone)
        time.sleep(LOST_S)
        say(f"{zone} starts again")
        cluster.start_az(zone)
        cluster.wait_healthy()
        say(f"{zone} has caught up")
    time.sleep(CALM_S)


def use(users: Users, meanwhile: Callable[[], None], pause_s: float = PAUSE_S) -> Seen:
    """What so many users saw while that happened."""
    seen, over = Seen(), threading.Event()
    threads = [
        threading.Thread(target=_simulate_user, args=(user, users, pause_s, seen, over), daemon=True)
        for user in range(USERS)
    ]
    for thread in threads:
        thread.start()
    try:
        meanwhile()
    finally:
        over.set()
    for thread in threads:  # do not wait for them after Ctrl-C
        thread.join()
    return seen


def _simulate_user(user: int, users: Users, pause_s: float, seen: Seen, over: threading.Event) -> None:
    """One user, until it is over and the last request is served."""
    turn = 0
    while not over.wait(pause_s):
        turn += 1
        began = time.monotonic()
        while not _served(users, user, turn, seen):
            if time.monotonic() - began > PATIENCE_S * slowness():
                seen.in_vain.append((user, turn))
                return
            time.sleep(PAUSE_S)  # before it tries again
        seen.done.append((user, turn))
        seen.longest_ms = max(seen.longest_ms, int((time.monotonic() - began) * 1000))


def _served(users: Users, user: int, turn: int, seen: Seen) -> bool:
    try:
        users.visit(user, turn)
        return True
    except Exception as error:  # whatever a program's users get to see
        with seen.lock:
            seen.errors[type(error).__name__] += 1
        return False
