"""`azimuth iam`: access keys for clients that log in with identity tokens."""

from pathlib import Path

import click
from rich.table import Table
from rich.text import Text

from azimuth.cli.options import dir_option, json_option
from azimuth.cli.output import make_console, print_json
from azimuth.cluster.control.audit import RECORDS_NAME
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.runtime.security import iam_keys
from azimuth.cluster.runtime.security.iam import IamKey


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
    """Make and delete access keys. Nodes apply changes at once.

    The keys are stored in iam-keys.json beside cluster.toml. With nodes on several hosts, copy it to each.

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
    with iam_keys.changing(directory) as keys:
        keys[name] = key
        _update_clusters(directory, name, key)
    if as_json:
        print_json(
            {"access_key_id": name, "secret_access_key": key.secret, "region": region, "users": list(users)}
        )
        return
    click.echo(f"export AWS_ACCESS_KEY_ID={name}")
    click.echo(f"export AWS_SECRET_ACCESS_KEY={key.secret}")
    click.echo(f"export AWS_REGION={region}")


@key_group.command("list")
@dir_option
@json_option
def list_keys(directory: Path, as_json: bool) -> None:
    """List the access keys, without their secrets.

    \b
    Example:
        azimuth iam key list
    """
    keys = iam_keys.load(directory)
    if as_json:
        rows = [
            {"access_key_id": name, "region": key.region, "users": list(key.users)}
            for name, key in keys.items()
        ]
        print_json({"keys": rows})
        return
    table = Table("access key", "region", "users")
    for name, key in keys.items():
        table.add_row(name, key.region, Text(", ".join(key.users) or "all with --iam"))
    make_console().print(table)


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
    with iam_keys.changing(directory) as keys:
        if keys.pop(key, None) is None:
            raise ConfigError(f"no access key {key}; `azimuth iam key list` shows them")
        _update_clusters(directory, key, None)
    if as_json:
        print_json({"access_key_id": key})
    else:
        click.echo(f"{key} is deleted")


def _update_clusters(directory: Path, name: str, key: IamKey | None) -> None:
    """Copy the IAM access key `name` to the clusters that `azimuth serve` manages.

    If `key` is None, the key is removed from those clusters instead. Does nothing unless `directory` is the
    root directory of `azimuth serve`.
    """
    if (directory / RECORDS_NAME).is_file():
        from azimuth.cluster.service.access import pass_key_on

        pass_key_on(directory, name, key)
