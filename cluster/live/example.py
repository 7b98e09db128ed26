"""Runs an example application while a zone fails, and reports what its users experienced.

An example is a folder in `examples/` with the application (`app.*`), its simulated users (`users.py`) and a
README. `users.py` defines

    PROMISE = "..."      # the guarantee that must hold at the end
    KEY = "..."          # optional: the most important key; the zone that serves it is killed
    PLAIN = True         # if the program needs a single Redis instead of a cluster
    PAUSE_S = 0.5        # optional: a user's pause between two requests
    PROGRAMS = "node"    # optional: programs that must be on the PATH
    MODULES = "JSON"     # optional: the engine modules that it needs, in words

    class Users:
        def visit(self, user: int, turn: int) -> None: ...    # one request; raises if it was not served
        def broken(self, done) -> list[str]: ...              # violations, given the served (user, turn)
        def close(self) -> None: ...                          # optional

Each user is a thread. A failed request is retried with the same (user, turn) until it is served, as real
users and programs do. At the end, every request must therefore have taken effect exactly once.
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
from azimuth.cluster.operations.waiting import Waiter

USERS: Final = 8
PAUSE_S: Final = 0.02  # a user's pause between two requests
HEALTHY_S: Final = 2.0  # time without faults before the zone is killed and after it is back
LOST_S: Final = 4.0
REQUEST_TIMEOUT_S: Final = 60.0  # how long a user retries one request
ADDRESS: Final = "REDIS_URL"


class Users(Protocol):
    def visit(self, user: int, turn: int) -> None: ...
    def broken(self, done: Sequence[tuple[int, int]]) -> list[str]: ...


@dataclass(slots=True)
class UserStats:
    """Statistics on the simulated user requests to an example application.

    They cover served and unserved requests, errors by type, and the longest wait.
    """

    done: list[tuple[int, int]] = field(default_factory=list)
    unserved: list[tuple[int, int]] = field(default_factory=list)
    longest_ms: int = 0
    errors: Counter[str] = field(default_factory=Counter)
    lock: threading.Lock = field(default_factory=threading.Lock)


@dataclass(frozen=True, slots=True)
class ExampleResult:
    example: str
    promise: str
    killed: str | None  # the zone that was killed
    requests: int  # number of requests served
    errors: dict[str, int]  # number of failed attempts, by exception type
    longest_wait_ms: int  # longest request, including its retries
    broken: list[str]

    def as_json(self) -> dict[str, Any]:
        return {**asdict(self), "ok": not self.broken}


def names() -> dict[str, str]:
    """Return the title of every bundled example application, keyed by the example's name."""
    root = resources.files("azimuth.examples")
    pages = {each.name: each / "README.md" for each in root.iterdir() if (each / "users.py").is_file()}
    return {
        name: page.read_text(encoding="utf-8").partition("\n")[0].removeprefix("# ")
        for name, page in sorted(pages.items())
    }


def constants(name: str) -> dict[str, Any]:
    """Return the top-level constants in the `users.py` of the example application `name`. The file is parsed
    and not imported, because importing it would connect to the database."""
    text = (resources.files("azimuth.examples") / name / "users.py").read_text(encoding="utf-8")
    found: dict[str, Any] = {}
    for each in ast.parse(text).body:
        if isinstance(each, ast.Assign) and isinstance(each.value, ast.Constant):
            found |= {target.id: each.value.value for target in each.targets if isinstance(target, ast.Name)}
    return found


def check_packages(name: str) -> None:
    """Raise ConfigError if a package or program that the example needs is missing."""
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
    """Import the example application `name`, and yield its `Users` object, which simulates user requests. The
    application connects to the address in REDIS_URL. The object is closed on exit."""
    try:
        users: Users = importlib.import_module(f"azimuth.examples.{name}.users").Users()
    except Exception as error:  # from the application's libraries, for example because a module is missing
        needed = constants(name).get("MODULES")
        if needed is None:
            raise
        raise ConfigError(f"{name} does not start ({error}): it needs the {needed} modules") from None
    try:
        yield users
    finally:
        getattr(users, "close", lambda: None)()


def run_example(
    name: str, kill: str | None, on_progress: Callable[[str], None], modules: Sequence[str] = ()
) -> ExampleResult:
    """Test the example application `name` on a temporary cluster while an AZ is killed and restarted.

    The application's invariants are checked at the end. `on_progress` receives progress messages.
    `modules` are the values of `--module`. Raises AzimuthError if the example cannot run.

    `kill` selects the AZ to kill:

    * An AZ's name: that AZ.
    * "": the AZ whose primary serves the example's main key (its KEY constant).
    * None: no AZ is killed.
    """
    if name not in names():
        raise ConfigError(f"no example {name!r}; there are {', '.join(names())}")
    if kill and kill not in DEFAULT_AZS:
        raise ConfigError(f"no availability zone {kill!r}; the cluster will have {', '.join(DEFAULT_AZS)}")
    check_packages(name)
    known = constants(name)
    if "MODULES" in known and not modules:
        raise ConfigError(f"{name} needs the {known['MODULES']} modules: name each file with --module PATH")
    plain = bool(known.get("PLAIN"))
    on_progress("starting a cluster")
    cluster = AzimuthCluster.start(shards=1 if plain else 3, plain=plain, modules=modules)
    try:
        zone = None if kill is None else kill or cluster.az_of(known.get("KEY", ""))
        stays = next(az for az in cluster.azs if az != zone)  # the program may know only one node
        host, port = cluster.addresses_in(stays)[0]
        os.environ[ADDRESS] = f"redis://{host}:{port}" + ("/1" if plain else "")
        with opened(name) as users:
            stats = use(users, lambda: break_zone(cluster, zone, on_progress), known.get("PAUSE_S", PAUSE_S))
            on_progress("checking the promise")
            broken = users.broken(stats.done)
        broken += [f"request {turn} of user {user} was never served" for user, turn in stats.unserved]
        promise, errors = known["PROMISE"], dict(stats.errors)
        return ExampleResult(name, promise, zone, len(stats.done), errors, stats.longest_ms, broken)
    finally:
        cluster.close()


def break_zone(cluster: AzimuthCluster, zone: str | None, on_progress: Callable[[str], None]) -> None:
    on_progress(f"{USERS} users are at work")
    time.sleep(HEALTHY_S)
    if zone is not None:
        on_progress(f"{zone} is killed")
        cluster.kill_az(zone)
        time.sleep(LOST_S)
        on_progress(f"{zone} starts again")
        cluster.start_az(zone)
        cluster.wait_healthy()
        on_progress(f"{zone} has caught up")
    time.sleep(HEALTHY_S)


def use(users: Users, meanwhile: Callable[[], None], pause_s: float = PAUSE_S) -> UserStats:
    """Send simulated user requests to an example application, and return statistics about them.

    Background threads send the requests until the function `meanwhile` returns. Each user pauses for
    `pause_s` between requests.
    """
    stats, over = UserStats(), threading.Event()
    threads = [
        threading.Thread(target=_simulate_user, args=(user, users, pause_s, stats, over), daemon=True)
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
    return stats


def _simulate_user(user: int, users: Users, pause_s: float, stats: UserStats, over: threading.Event) -> None:
    """Send one user's requests, retrying each until it is served or times out. Stop when `over` is set."""
    turn = 0
    while not over.wait(pause_s):
        turn += 1
        began = time.monotonic()
        for _ in Waiter(REQUEST_TIMEOUT_S * slowness(), poll_s=PAUSE_S, clock=time).polls():
            if _served(users, user, turn, stats):
                break
        else:
            stats.unserved.append((user, turn))
            return
        stats.done.append((user, turn))
        stats.longest_ms = max(stats.longest_ms, int((time.monotonic() - began) * 1000))


def _served(users: Users, user: int, turn: int, stats: UserStats) -> bool:
    try:
        users.visit(user, turn)
        return True
    except Exception as error:  # any error that a real user would see
        with stats.lock:
            stats.errors[type(error).__name__] += 1
        return False
