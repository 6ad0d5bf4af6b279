"""A machine is refused a new address where it would harm, before anything is changed."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from dray.cli.app import main
from dray.cli.base.exit_status import ExitCode
from dray.errors import FailedPrecondition
from dray.host.layout import HostLayout
from dray.host.readdressing import HostReaddresser
from dray.host.store.address import _check_can_continue_alone
from dray.host.supervision.services import ForegroundServiceManager

OWN_ETCD = 'scheduler = ["192.0.2.1:7400"]\nname = "n1"\nadvertise = "192.0.2.1"\ninsecure = true\n'


@pytest.mark.parametrize(
    ("settings", "said"),
    [("", "this host is not in a cluster"), (OWN_ETCD, "was not created by `dray init`")],
    ids=["none", "one with an etcd of its own"],
)
def test_only_a_host_set_up_by_dray_init_is_readdressed(
    tmp_path: Path, settings: str, said: str
) -> None:
    """The others keep their settings."""
    layout = HostLayout(tmp_path)
    if settings:
        layout.settings_directory.mkdir(parents=True)
        layout.node_settings_file.write_text(settings)
    moving = HostReaddresser(layout, ForegroundServiceManager(layout), pytest.fail, pytest.fail)
    with pytest.raises(FailedPrecondition, match=said):
        asyncio.run(moving.run(None, "192.0.2.7", is_alone=False))
    assert [path.name for path in tmp_path.rglob("*.toml")] == ["node.toml"] * bool(settings)


def test_continuing_alone_needs_the_alone_flag_and_no_other_running_manager() -> None:
    """Two that go on alone would be two clusters."""
    _check_can_continue_alone(["n2", "n3"], [], [], is_alone=True)
    with pytest.raises(FailedPrecondition, match="still runs on n3"):
        _check_can_continue_alone(["n2", "n3"], ["n3"], [], is_alone=True)
    with pytest.raises(
        FailedPrecondition, match="no other manager responds at its old address: n2, n3"
    ):
        _check_can_continue_alone(["n2", "n3"], [], [], is_alone=False)
    with pytest.raises(FailedPrecondition, match=r"not accept changes yet at 192\.0\.2\.7"):
        _check_can_continue_alone(["n2", "n3"], [], ["192.0.2.7"], is_alone=False)


def test_alone_with_a_manager_address_is_a_usage_error(capsys: pytest.CaptureFixture[str]) -> None:
    """Who names another manager does not go on alone."""
    assert main(["readdress", "192.0.2.1", "--alone"], {}) == ExitCode.USAGE
    assert "--alone takes no" in capsys.readouterr().err
