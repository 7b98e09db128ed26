"""Python methods that fill the C extension's tables of commands (commands.h), scripts (scripts.h), replies
(reply_cache.h) and known hosts (admission.h)."""

from collections import Counter
from collections.abc import Mapping

from azimuth.cluster.front.native.admission import KnownHost, RecordChange
from azimuth.cluster.front.native.core import CachedReply, Kind, NativeCommand, NativeScript
from azimuth.cluster.native._native import ffi, lib
from azimuth.cluster.native.calls import Guarded, Pointer, as_optional_slice, as_slice, clear, locked

SCRIPT_BYTES_MAX = 16 << 20  # of all scripts in the table
LOGIN_COMMANDS = ("auth", "hello", "azimuth.open")  # as in reply_cache.c


def _as_change(change: RecordChange) -> tuple[object, ...]:
    fields = [as_optional_slice(field) for field in change.fields]
    return fields, as_optional_slice(change.greeting), change.may_not_transact


class TableCalls(Guarded):
    """The methods that fill these tables. C points into the records that this object keeps."""

    def __init__(self) -> None:
        super().__init__()
        self._commands: dict[str, NativeCommand] = {}
        self._scripts: list[NativeScript] = []
        self._script_bytes = 0
        self._replies: dict[CachedReply, Pointer] = {}  # each with its bucket
        self._cached_calls = Counter[str]()
        self._hosts: dict[bytes, KnownHost] = {}

    @locked
    def learn(self, command: NativeCommand) -> bool:
        """Add a command to the table, or replace it. Returns False if it does not fit."""
        name, table = command.name.encode(), ffi.addressof(self._front, "table")
        words = [*command.python_options, *(key_spec.keyword or b"" for key_spec in command.key_specs)]
        if not name or any(key_spec.step < 1 or key_spec.begin < 1 for key_spec in command.key_specs):
            raise ValueError("invalid command name or key positions")
        if len(name) >= lib.COMMAND_NAME_MAX or any(len(word) >= lib.OPTION_BYTES_MAX for word in words):
            return False
        spec = table.places + lib.table_place(table, name, len(name))
        if not spec.name_size:
            if table.count >= lib.COMMANDS_MAX // 2:
                return False
            table.count += 1
        table.last_found = ffi.NULL
        clear(spec)
        spec[0] = {
            "name": name,
            "name_size": len(name),
            "arity": command.arity,
            "kind": getattr(lib, f"KIND_{command.kind.name}"),
            "rule": getattr(lib, f"RULE_{command.rule.name}"),
            "flags": int(command.flags),
            "key_specs_count": len(command.key_specs),
            "key_specs": [
                {**it._asdict(), "keyword": (it.keyword or b"").lower()} for it in command.key_specs
            ],
            "python_options": command.python_options,
            "lua": as_slice(command.lua),
        }
        self._commands[command.name] = command
        return True

    @locked
    def learn_script(self, script: NativeScript) -> None:
        """Add a script to the table, unless it is there or is too long for C. A full table is emptied."""
        front, name = self._front, script.command.encode()
        spec = lib.table_find(ffi.addressof(front, "table"), [as_slice(name)], 1)
        if not spec or len(script.given) > lib.LARGE_REQUEST_BYTES:
            return
        if len(self._scripts) >= lib.SCRIPTS_MAX // 2 or self._script_bytes > SCRIPT_BYTES_MAX:
            self.forget_scripts()
        place = lib.script_place(ffi.addressof(front, "scripts"), spec, as_slice(script.given))
        if place.spec:
            return
        place[0] = {
            "spec": spec,
            "given": as_slice(script.given),
            "replacement": as_slice(script.replacement),
            "last_argument": as_slice(script.last_argument),
            "digests": {"engines": script.engine_digest, "clients": script.client_digest},
            "is_edited": script.engine_digest != script.client_digest,
            "writes": script.writes,
            "mentions_publish": script.may_publish,
        }
        self._scripts.append(script)
        self._script_bytes += len(script.given) + len(script.replacement) + len(script.last_argument)

    @locked
    def forget_scripts(self) -> None:
        """Empty the script table, so that Python sees the next call of each script."""
        clear(self._front.upstreams.seen_scripts)
        if self._scripts:
            clear(ffi.addressof(self._front, "scripts"))
            self._scripts, self._script_bytes = [], 0

    def cache_reply(self, cached: CachedReply) -> None:
        """Add a reply to the cache, unless it is there or its command is too long. A full cache is
        emptied."""
        if len(cached.command) <= lib.CACHED_COMMAND_BYTES_MAX and cached not in self._replies:
            self._add_reply(cached)

    @locked
    def _add_reply(self, cached: CachedReply) -> None:
        name, table = cached.name.encode(), ffi.addressof(self._front, "table")
        if cached.name not in self._commands:  # CLIENT LIST shows a subcommand as the client's last command
            self.learn(NativeCommand(cached.name, -1, kind=Kind.PYTHON, key_specs=()))
        spec = table.places + lib.table_place(table, name, len(name))
        cache = ffi.addressof(self._front, "cache")
        if len(self._replies) >= lib.CACHED_REPLIES_MAX // 2 or cache.logins_count == lib.CACHED_LOGINS_MAX:
            self._empty_cache()
        texts = {field: as_slice(getattr(cached, field)) for field in ("greeting", "command", "reply")}
        if is_login := cached.name in LOGIN_COMMANDS:
            place = cache.logins + cache.logins_count
        else:
            place = lib.reply_cache_place(cache, texts["greeting"], texts["command"])
        if spec.name_size and not place.spec:
            place[0] = {"spec": spec, "id_at": cached.id_at, "change": _as_change(cached.change), **texts}
            cache.logins_count += is_login
            self._replies[cached] = place

    def knows_host(self, host: bytes) -> bool:
        return host in self._hosts

    @locked
    def learn_host(self, known: KnownHost) -> None:
        """Add a host that is not in the table. A full table is emptied."""
        if len(self._hosts) >= lib.KNOWN_HOSTS_MAX // 2:
            self._forget_hosts()
        place = lib.admission_host_place(ffi.addressof(self._front, "admission"), as_slice(known.host))
        place[0] = as_slice(known.host), known.clients_max, _as_change(known.first)
        self._hosts[known.host] = known

    @locked
    def forget_replies(self) -> None:
        """Empty the reply cache, which includes the logins, and forget the known hosts."""
        self._empty_cache()
        self._forget_hosts()

    def _forget_hosts(self) -> None:
        if self._hosts:
            clear(self._front.admission.hosts)
            self._hosts = {}

    def _empty_cache(self) -> None:
        """Empty the reply cache, but keep its counts of calls. The caller must hold the lock."""
        if self._replies:
            self._collect_calls()
            clear(ffi.addressof(self._front, "cache"))
            self._replies = {}

    def _collect_calls(self) -> None:
        for cached, place in self._replies.items():
            if calls := place.calls:
                self._cached_calls[cached.name] += calls
                place.calls = 0

    @locked
    def take_cached_calls(self) -> Mapping[str, int]:
        """Return how often C has answered each command from the cache since the last call."""
        self._collect_calls()
        calls, self._cached_calls = self._cached_calls, Counter[str]()
        return calls
