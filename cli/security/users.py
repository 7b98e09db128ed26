"""`azimuth user` and `azimuth acl`: manage users, their rights, and access control lists.

Passwords are never on a command line, where every user of the machine can read them: they come from a prompt
or from a file. Only their hashes leave this process.
"""

import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import click
from rich.table import Table

from azimuth.cli.options import GivenFile, dir_option, json_option
from azimuth.cli.output import make_console, print_json
from azimuth.cli.password_file import read_passwords
from azimuth.cli.settings import EXIT_PENDING
from azimuth.cluster.access.access_string import parse_access
from azimuth.cluster.access.acl import ALL_PERMISSIONS, ALL_USERS, BY_TOKEN, OPEN_ACCESS, Access
from azimuth.cluster.access.engine_users import DEFAULT
from azimuth.cluster.access.operations import change_access, read_access
from azimuth.cluster.access.passwords import hash_passwords
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.errors import ConfigError


def password_options[Command: Callable[..., Any]](command: Command) -> Command:
    for option in (
        click.option("--no-password", is_flag=True, help="Let this user log in without a password."),
        click.option(
            "--iam",
            is_flag=True,
            help="Log in with identity tokens instead of a password; see `azimuth iam`.",
        ),
        click.option(
            "--password-file",
            type=GivenFile("r"),
            help="A file with one or two passwords, one per line; - reads the standard input.",
        ),
    ):
        command = option(command)
    return command


def ask_passwords(file: Any, no_password: bool, iam: bool, access: str = "") -> list[str]:
    """Return a user's password hashes according to `--password-file`, `--no-password` or `--iam`. Without
    these options, returns those in the access string `access`, or else prompts for a password."""
    if no_password + iam + (file is not None) > 1:
        raise click.UsageError("--no-password, --password-file and --iam exclude each other")
    if (listed := parse_access(access).passwords) is not None:
        if not (no_password or iam or file is not None):
            return listed
        click.echo("azimuth: the option replaces the passwords in the access string", err=True)
    if iam:
        return [BY_TOKEN]
    if no_password:
        return []
    if file is not None:
        return hash_passwords(read_passwords(file))
    if not sys.stdin.isatty():
        raise click.UsageError(
            "there is no terminal to ask for a password: use --password-file or --no-password"
        )
    return hash_passwords([click.prompt("Password", hide_input=True, confirmation_prompt=True, err=True)])


def carry_out(
    directory: Path,
    action: str,
    fields: dict[str, Any],
    message: str | Callable[[Access], str],
    *,
    as_json: bool,
) -> None:
    """Apply a change of users or ACLs and print the result. `message` is the success message, or a function
    that builds it from the new state. Exits with EXIT_PENDING if a node has not confirmed the change."""
    changed = change_access(
        Launcher(directory), action, fields, lambda text: click.echo(f"azimuth: {text}", err=True)
    )
    behind = ", ".join(changed.behind)
    if behind:
        warning = "Until then, a node that is cut off may still accept the previous users and permissions"
        if changed.are_behind_stale:
            warning = "Until then, they serve no data"
        click.echo(f"azimuth: {behind} will get the change after reconnecting. {warning}", err=True)
    if changed.refused:
        raise ConfigError(f"the change is stored, but {'; '.join(changed.refused)}")
    if as_json:
        print_json({**described(changed.access), "behind": list(changed.behind)})
    else:
        result = message if isinstance(message, str) else message(changed.access)
        click.echo(f"{result} (not yet on {behind})" if behind else result)
    if behind:
        raise click.exceptions.Exit(EXIT_PENDING)


def admission(access: Access, name: str) -> str:
    """Return a message about whether the newly created user `name` can log in. The message also warns if
    clients need no login."""
    if access.is_open:
        end = f"`azimuth acl apply {ALL_USERS}` changes that"
        return f"made, but {OPEN_ACCESS} is in force, so no login is required: {end}"
    if not access.users[name].is_on:
        return "made, but cannot log in: the access string says off"
    if name not in access.admitted():
        return f"made, but cannot log in: the ACL in force is {access.in_force}, and {name} is not on it"
    return f"can log in; {nameless}" if (nameless := nameless_note(access)) else "can log in"


def nameless_note(access: Access) -> str:
    """Return a warning if clients can connect without logging in, otherwise ""."""
    default = access.admitted().get(DEFAULT)
    if access.is_open:
        return "no login is required"
    if default is not None and not default.passwords:
        return f"no login is required: clients without a name are `{DEFAULT}`, which has no password"
    return ""


def described(access: Access) -> dict[str, Any]:
    return {
        "version": access.version,
        "acl": access.in_force or (ALL_USERS if access.users else OPEN_ACCESS),
        "users": [
            {
                "name": name,
                "access": user.access,
                "passwords": 0 if user.by_token else len(user.passwords),
                "iam": user.by_token,
                "admitted": name in access.admitted(),
            }
            for name, user in sorted(access.users.items())
        ],
        "acls": [{"name": name, "users": list(users)} for name, users in sorted(access.acls.items())],
    }


# -- users -------------------------------------------------------------------------------------------------


@click.group("user")
def user_group() -> None:
    """Manage users, their passwords and their rights.

    A new cluster accepts every client. After you create the first user, every client must log in.

    \b
    Example:
        azimuth user create app --access "~* &* +@all -@dangerous +info +client|list"
        redis-cli -c -p 7001 --user app --askpass
    """


@user_group.command("create")
@click.argument("name")
@click.option(
    "--access",
    default=ALL_PERMISSIONS,
    show_default=True,
    help="Rights, in the syntax of Redis' ACL, or a line of ACL LIST.",
)
@password_options
@dir_option
@json_option
def create_user(
    name: str, access: str, password_file: Any, no_password: bool, iam: bool, directory: Path, as_json: bool
) -> None:
    """Create a user. If it already exists with the same rights and passwords, nothing changes.

    Clients that give only a password, and no name, are the user `default`.

    \b
    Examples:
        azimuth user create app --access "~* &* +@all -@dangerous +info +client|list"
        azimuth user create default --password-file secret.txt
    """
    fields = {
        "name": name,
        "rules": access,
        "passwords": ask_passwords(password_file, no_password, iam, access),
    }
    carry_out(
        directory,
        "user create",
        fields,
        lambda access: f"user {name}: {admission(access, name)}",
        as_json=as_json,
    )


@user_group.command("update")
@click.argument("name")
@click.option("--access", help="New rights.")
@click.option("--new-password", is_flag=True, help="Ask for a new password.")
@password_options
@dir_option
@json_option
def update_user(
    name: str,
    access: str | None,
    new_password: bool,
    password_file: Any,
    no_password: bool,
    iam: bool,
    directory: Path,
    as_json: bool,
) -> None:
    """Change a user's rights or passwords, at once and for open connections too.

    \b
    Examples:
        azimuth user update app --access "~app:* +@all -@dangerous -@write"
        azimuth user update app --password-file both.txt    old and new, while programs change over
    """
    fields: dict[str, Any] = {"name": name}
    if access is not None:
        fields["rules"] = access
    if new_password or password_file is not None or no_password or iam:
        fields["passwords"] = ask_passwords(password_file, no_password, iam)
    if len(fields) == 1:
        raise click.UsageError(
            "nothing to change: give --access, --new-password, --password-file, --no-password or --iam"
        )
    carry_out(directory, "user update", fields, f"user {name}: changed", as_json=as_json)


@user_group.command("delete")
@click.argument("name")
@dir_option
@json_option
def delete_user(name: str, directory: Path, as_json: bool) -> None:
    """Remove a user. Open connections are closed.

    \b
    Example:
        azimuth user delete app
    """
    carry_out(directory, "user delete", {"name": name}, f"user {name}: gone", as_json=as_json)


@user_group.command("list")
@dir_option
@json_option
def list_users(directory: Path, as_json: bool) -> None:
    """List all users and their rights.

    \b
    Example:
        azimuth user list
    """
    launcher = Launcher(directory)
    access = read_access(launcher)
    if as_json:
        print_json(described(access))
        return
    if not access.users:
        open_text = "every client that reaches a port has all rights"
        closed_text = "no client can log in until you run `azimuth user create NAME`"
        click.echo(f"no users: {closed_text if launcher.config.needs_users else open_text}")
        return
    table = Table("user", "access", "passwords", "can log in", caption=nameless_note(access) or None)
    for user in described(access)["users"]:
        admitted = "yes" if user["admitted"] else "no"
        table.add_row(
            user["name"], user["access"], "token" if user["iam"] else str(user["passwords"]), admitted
        )
    make_console().print(table)


# -- ACLs --------------------------------------------------------------------------------------------------


@click.group("acl")
def acl_group() -> None:
    """Manage access control lists. Only users on the list in force can log in.

    `all-users` is the list of all users. `open-access` requires no login; it is in force while there are no
    users.

    \b
    Example:
        azimuth acl create maintenance --users admin
        azimuth acl apply maintenance         only admin may log in
        azimuth acl apply all-users
    """


users_option = click.option("--users", required=True, help="Their names, comma-separated.")


def names_of(users: str) -> list[str]:
    return [name.strip() for name in users.split(",") if name.strip()]


@acl_group.command("create")
@click.argument("name")
@users_option
@dir_option
@json_option
def create_acl(name: str, users: str, directory: Path, as_json: bool) -> None:
    """Create a list of users. `azimuth acl apply` puts it in force.

    \b
    Example:
        azimuth acl create team --users alice,bob
    """
    fields = {"name": name, "users": names_of(users)}
    carry_out(directory, "acl create", fields, f"ACL {name}: made", as_json=as_json)


@acl_group.command("update")
@click.argument("name")
@users_option
@dir_option
@json_option
def update_acl(name: str, users: str, directory: Path, as_json: bool) -> None:
    """Replace the users on a list.

    \b
    Example:
        azimuth acl update team --users alice
    """
    fields = {"name": name, "users": names_of(users)}
    carry_out(directory, "acl update", fields, f"ACL {name}: changed", as_json=as_json)


@acl_group.command("delete")
@click.argument("name")
@dir_option
@json_option
def delete_acl(name: str, directory: Path, as_json: bool) -> None:
    """Remove a list that is not in force. Its users stay.

    \b
    Example:
        azimuth acl delete team
    """
    carry_out(directory, "acl delete", {"name": name}, f"ACL {name}: gone", as_json=as_json)


@acl_group.command("apply")
@click.argument("name")
@dir_option
@json_option
def apply_acl(name: str, directory: Path, as_json: bool) -> None:
    """Put a list in force. Users that are not on it are disconnected.

    \b
    Examples:
        azimuth acl apply team
        azimuth acl apply open-access         no login is required
    """
    carry_out(directory, "acl apply", {"name": name}, f"ACL {name}: in force", as_json=as_json)


@acl_group.command("list")
@dir_option
@json_option
def list_acls(directory: Path, as_json: bool) -> None:
    """Show all lists, and which one is in force.

    \b
    Example:
        azimuth acl list
    """
    access = read_access(Launcher(directory))
    state = described(access)
    if as_json:
        print_json(state)
        return
    table = Table("ACL", "users", "in force")
    rows = {OPEN_ACCESS: "no login is required", ALL_USERS: ", ".join(sorted(access.users)) or "–"}
    rows |= {acl["name"]: ", ".join(acl["users"]) for acl in state["acls"]}
    for name, users in rows.items():
        table.add_row(name, users, "yes" if name == state["acl"] else "")
    make_console().print(table)
