"""`azimuth replication promote` exits with 0 only if the promotion was verified or forced."""

from contextlib import nullcontext

import pytest
from click.testing import CliRunner

from azimuth.cli.cluster import replication
from azimuth.cluster.migration.commands.promote import Promotion


@pytest.mark.parametrize(("is_verified", "codes"), [(True, [0, 0, 0, 0]), (False, [3, 3, 0, 0])])
def test_unverified_promotion_exits_with_3_until_it_is_forced(is_verified, codes, monkeypatch):
    settings, promotions = {}, [Promotion({}, is_verified=is_verified)]

    def promote(target, *arguments, on_cutover=None, **options):
        if not promotions:
            return Promotion({}, was_needed=False)
        on_cutover()
        return promotions.pop()

    def record(launcher, name, value):
        settings.pop(name, None) if value is None else settings.update({name: value})

    for name, replacement in {
        "open_target": nullcontext,
        "promote": promote,
        "promote_by_force": promote,
        "record_unfinished": record,
        "effective_values": lambda launcher: settings,
    }.items():
        monkeypatch.setattr(replication, name, replacement)
    command = replication.promote_command
    runs = [CliRunner().invoke(command, ["--json", *force]) for force in ([], [], ["--force"], [])]
    assert [run.exit_code for run in runs] == codes
