"""Keeps a node's command table current: it depends on the engine, and on the commands that the operator has
allowed by name."""

from azimuth.cluster.access.authentication import Admission
from azimuth.cluster.front.protocol.command_table import CommandTable
from azimuth.cluster.node.clients.manager import Clients
from azimuth.cluster.node.setting_names import ALLOWED_COMMANDS
from azimuth.cluster.node.settings import ClusterSettings
from azimuth.cluster.rdb.packed import ListpackForm


class CommandTableUpdater:
    """The builder of a node's command table, which passes it to the sessions, the native path and the
    engine's users."""

    def __init__(self, clients: Clients, users: Admission, settings: ClusterSettings) -> None:
        self._clients = clients
        self._users = users
        self._settings = settings
        self._reply: object = None  # the engine's reply to COMMAND
        self._allowed: frozenset[str] = frozenset()
        self.engine_version = ""  # set before `on_commands`
        self.listpack_form = ListpackForm.ANY  # likewise
        settings.observers.append(self._on_settings_changed)

    def on_commands(self, reply: object) -> None:
        """Build the table from the engine's reply to COMMAND."""
        before, self._reply = self._clients.table, reply
        self._update()
        table = self._clients.table
        if before and table and (len(before), before.engine_version) != (len(table), table.engine_version):
            self._edit_scripts_again()

    def _edit_scripts_again(self) -> None:
        """Renew the guards of scripts and functions, which lack the checks for a new module's commands or
        for another engine version."""
        state = self._clients.server_state
        state.scripts.forget_edits()
        if state.script_loader is not None:
            state.script_loader.forget()
        if self._clients.native_path is not None:
            self._clients.native_path.core.forget_scripts()
        self._clients.review_functions()

    def _allowed_now(self) -> frozenset[str]:
        return frozenset(self._settings.values.get(ALLOWED_COMMANDS, "").split())

    def _on_settings_changed(self) -> None:
        if self._reply is not None and self._allowed_now() != self._allowed:
            self._update()
            self._users.sync_engine()

    def _update(self) -> None:
        clients, self._allowed = self._clients, self._allowed_now()
        table = clients.table = CommandTable.from_engine(
            self._reply,
            together=not clients.cluster_enabled,
            allowed=self._allowed,
            version=self.engine_version,
        )
        table.listpack_form = self.listpack_form
        if clients.native_path is not None:
            clients.native_path.learn(table, runs_scripts=not clients.lanes.encloses_scripts)
            clients.publish_state()  # functions may now await their review
        if self._users.engine is not None:
            self._users.engine.learn(table)
