"""`azimuth iam`: access keys for clients that log in with identity tokens."""

from pathlib import Path

import click
from rich.table import Table
from rich.text import Text

from azimuth.cli.options import dir_option, json_option
from azimuth.cli.output import make_console, progress
from azimuth.cli.settings import show_change, show_settings
from azimuth.cluster.access.process import iam_keys
from azimuth.cluster.access.process.iam import IamKey
from azimuth.cluster.control.audit import RECORDS_NAME
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.settings import change_settings
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.operations.settings import Settings, read_settings
from azimuth.cluster.runtime.settings.schema import IAM_KEY, keys_in, values_of_keys
from azimuth.cluster.shard.settings import Changes, Values


@click.group("iam")
def iam_group() -> None:
    """Let programs log in as they do at Amazon MemoryDB: with a token instead of a password.

    A token is signed with an access key and valid for 15 minutes. AWS' own libraries make it, for the
    cluster's name and a user with --iam.

    \b
    Examples:
        azimuth user create app --iam
        azimuth iam key create --user app
    """


@iam_group.group("key")
def key_group() -> None:
    """Make and delete access keys.

    A cluster stores its keys in its replicated log. A change returns when the nodes have applied it. Exit
    code 3 means that some have not; they are named. In the directory of `azimuth serve`, the keys are those
    of the service, which passes them on to its clusters.

    \b
    Example:
        azimuth iam key list
    """


@key_group.command("create")
@click.option(
    "--region", default="us-east-1", show_default=True, help="The region for which its tokens are signed."
)
@click.option(
    "--user",
    "users",
    multiple=True,
    help="A user that may log in with this key; repeatable.  [default: all with --iam]",
)
@dir_option
@json_option
def create_key(region: str, users: tuple[str, ...], directory: Path, as_json: bool) -> None:
    """Make an access key and show it, once.

    \b
    Examples:
        azimuth iam key create --user app
        eval "$(azimuth iam key create)"        # for AWS' libraries
    """
    name, key = iam_keys.make(region, users)
    show_change(
        _change_key(directory, name, key),
        {"access_key_id": name, "secret_access_key": key.secret, "region": region, "users": list(users)},
        f"export AWS_ACCESS_KEY_ID={name}\nexport AWS_SECRET_ACCESS_KEY={key.secret}\n"
        f"export AWS_REGION={region}",
        as_json=as_json,
    )


@key_group.command("list")
@dir_option
@json_option
def list_keys(directory: Path, as_json: bool) -> None:
    """List the access keys, without their secrets.

    \b
    Example:
        azimuth iam key list
    """
    if _is_cluster(directory):
        settings = read_settings(Launcher(directory), IAM_KEY)
    else:
        settings = Settings(values_of_keys(iam_keys.load(directory)), (), {})
    keys = keys_in(settings.values)
    if not as_json:
        table = Table("access key", "region", "users")
        for name, key in keys.items():
            table.add_row(Text(name), Text(key.region), Text(", ".join(key.users) or "all with --iam"))
        make_console().print(table)
    rows = [
        {"access_key_id": name, "region": it.region, "users": list(it.users)} for name, it in keys.items()
    ]
    show_settings(settings, {"keys": rows}, "", as_json=as_json)


@key_group.command("delete")
@click.argument("key")
@dir_option
@json_option
def delete_key(key: str, directory: Path, as_json: bool) -> None:
    """Delete an access key. Its tokens are refused from now on. Open connections last at most 12 hours.

    \b
    Example:
        azimuth iam key delete AKIAIOSFODNN7EXAMPLE
    """
    show_change(
        _change_key(directory, key, None), {"access_key_id": key}, f"{key} is deleted", as_json=as_json
    )


def _is_cluster(directory: Path) -> bool:
    """Return whether `directory` holds a cluster. Otherwise it is, or will be, that of `azimuth serve`."""
    return Launcher(directory).exists() and not (directory / RECORDS_NAME).is_file()


def _change_key(directory: Path, name: str, key: IamKey | None) -> Settings:
    """Add the access key `name`, or delete it if `key` is None. Raises ConfigError if there is no such key to
    delete."""
    missing = ConfigError(f"no access key {name}; `azimuth iam key list` shows them")

    def edit(values: Values) -> Changes:
        if key is not None:
            return values_of_keys({name: key})
        if name not in keys_in(values):  # other secrets have the same prefix
            raise missing
        return {IAM_KEY + name: None}

    with progress("waiting for the nodes"):
        if _is_cluster(directory):
            return change_settings(Launcher(directory), edit)
        with iam_keys.changing(directory) as keys:
            if key is not None:
                keys[name] = key
            elif keys.pop(name, None) is None:
                raise missing
            if not (directory / RECORDS_NAME).is_file():
                return Settings({}, (), {})
            from azimuth.cluster.service.access import pass_key_on

            return pass_key_on(directory, name, key)
