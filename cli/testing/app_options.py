"""The options of `azimuth scenario run` for a user's program, and for the kind of cluster that it needs."""

from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any, Final

import click

from azimuth.cli.options import module_option
from azimuth.cli.testing.run_options import NumberRange
from azimuth.cluster.access.access_string import parse_access
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.scenario.schema import NEEDS_SHARDS, TARGETS, Scenario

_OPTIONS: Final = (
    click.option(
        "--app",
        metavar="COMMAND",
        help="Run this shell command during the faults, with the cluster's address in AZIMUTH_URL. It should "
        "work until the file AZIMUTH_DONE_FILE exists, and must exit with 0.",
    ),
    click.option(
        "--check", metavar="COMMAND", help="Run this after --app, to verify the data. It must exit with 0."
    ),
    click.option(
        "--app-timeout",
        "timeout_s",
        type=NumberRange(min=0, max=86_400, min_open=True),
        metavar="SECONDS",
        help="How long to wait for the program's first command, for its exit, and for --check.  [default: "
        "60, more on a slow machine]",
    ),
    click.option(
        "--router",
        is_flag=True,
        help="Connect --app through `azimuth router`, so it needs no cluster client.",
    ),
    click.option(
        "--plain", is_flag=True, help="Use a plain cluster, if production has one. It has one shard."
    ),
    click.option("--tls", is_flag=True, help="Use TLS. AZIMUTH_CA_FILE has the authority's certificate."),
    click.option("--users", is_flag=True, help="Require a login. AZIMUTH_URL has the user and password."),
    click.option(
        "--access", metavar="RULES", help="Like --users, but the user of --app has this access string."
    ),
    module_option,
)


def app_options[Function: Callable[..., Any]](function: Function) -> Function:
    """Add the options whose values are the fields of `AppSettings` to a command."""
    for option in reversed(_OPTIONS):
        function = option(function)
    return function


@dataclass(frozen=True, slots=True)
class AppSettings:
    """The values of the options that `app_options` adds."""

    app: str | None = None
    check: str | None = None
    timeout_s: float | None = None
    plain: bool = False
    tls: bool = False
    users: bool = False
    modules: tuple[str, ...] = ()
    router: bool = False
    access: str | None = None

    def __post_init__(self) -> None:
        object.__setattr__(self, "users", self.users or self.access is not None)

    def arguments(self) -> list[str]:
        """Return the command line arguments that select these settings."""
        values = [("--app", self.app), ("--check", self.check), *(("--module", it) for it in self.modules)]
        values.append(("--access", self.access))
        values.append(("--app-timeout", None if self.timeout_s is None else f"{self.timeout_s:g}"))
        flags = {"--plain": self.plain, "--tls": self.tls, "--users": self.users, "--router": self.router}
        words = [word for option, value in values if value is not None for word in (option, value)]
        return words + [flag for flag, is_set in flags.items() if is_set]

    def validate(self, *, on: str, compare: str | None, netns: bool) -> None:
        """Raise UsageError if the settings contradict each other or the run's other options."""
        for option, command in (("--app", self.app), ("--check", self.check)):
            if command is not None and not command.strip():
                raise click.UsageError(f"{option} is empty; give a shell command")
        if self.app is None and (self.check is not None or self.timeout_s is not None):
            raise click.UsageError("--check and --app-timeout need --app")
        if self.app is None and (self.router or self.access is not None):
            raise click.UsageError(f"{'--router' if self.router else '--access'} needs --app")
        parse_access(self.access or "")
        if on == "sim" and (self.app or self.tls or self.modules):
            raise click.UsageError("--app, --tls and --module need real processes; leave --on sim out")
        if compare is not None and self != AppSettings():
            raise click.UsageError("--compare cannot be used with --app, --plain, --tls, --users or --module")
        if netns and self.app:
            raise click.UsageError("--app cannot be used with --netns")

    def with_checked_modules(self) -> AppSettings:
        """Return the settings with absolute module paths. Raises AzimuthError if one cannot be loaded."""
        if not self.modules:
            return self
        from azimuth.cluster.system.valkey.binary import find_engine
        from azimuth.cluster.system.valkey.modules import find_modules
        from azimuth.cluster.system.valkey.trial import try_engine

        modules = find_modules(self.modules)
        try_engine(find_engine(None), modules=modules)
        return replace(self, modules=tuple(map(str, modules)))

    def suits_program(self, scenario: Scenario) -> bool:
        """Return whether the options name every feature that `scenario` would require of the program."""
        return self.app is None or all(getattr(self, name) for name in scenario.client_features)

    def applied_to(self, scenario: Scenario) -> Scenario:
        """Return `scenario` with the selected features in addition to its own. Raises ConfigError if a step
        needs a shard that a plain cluster does not have."""
        own = scenario.setup
        setup = replace(
            own, plain=own.plain or self.plain, tls=own.tls or self.tls, users=own.users or self.users,
            modules=self.modules,
        )  # fmt: skip
        if not self.plain:
            return replace(scenario, setup=setup)
        cluster = replace(scenario.cluster, shards=1)
        (shard,) = cluster.topology().shards
        for step in scenario.steps:
            targets = (it for it in step.targets if not it.selector)
            shards = {it.name.partition("-")[0] for it in targets if shard.id in TARGETS[it.kind].form}
            if shards - {shard.id} or step.action in NEEDS_SHARDS:
                raise ConfigError(
                    f"{scenario.name}: line {step.line}: {step.action} needs several shards, and --plain has "
                    f"only {shard.id}"
                )
        return replace(scenario, cluster=cluster, setup=setup)
