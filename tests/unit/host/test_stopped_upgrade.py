"""`dray install --activate` switches a node whose daemons are stopped, and starts none of them."""

from __future__ import annotations

import asyncio
import os
from unittest.mock import AsyncMock

import pytest

from dray.errors import FailedPrecondition
from dray.host import installation, releases
from dray.host.core.units import SLICE_DROP_IN
from dray.host.layout import HostLayout
from dray.host.supervision.services import SystemdServiceManager
from dray.host.upgrade import job, switch
from dray.node.system.files import lock_directory
from tests.support.bundles import write_bundle

OLD_UNIT = "[Service]\nExecStart=/opt/dray/bin/python -P -m dray.cli {} run\nOOMScoreAdjust=-900\n"


@pytest.fixture
def layout(tmp_path, monkeypatch):
    """Return a manager that pip has installed, with a bundle that is not active yet."""
    monkeypatch.setattr(releases, "_sync_file_system", lambda _: None)
    monkeypatch.setattr(job, "check_release", AsyncMock(side_effect=FailedPrecondition("trial")))
    layout = HostLayout(tmp_path)
    layout.settings_directory.mkdir(parents=True)
    layout.node_data_directory.mkdir(parents=True)
    layout.node_settings_file.touch()
    layout.scheduler_settings_file.touch()
    releases.install_release(layout, write_bundle(tmp_path, "2.0"))
    return layout


def use_systemd(layout, monkeypatch, **states):
    """Install old units in these states; return the list of the verbs that systemctl gets."""
    verbs, units = [], layout.root / "etc/systemd/system"
    units.mkdir(parents=True)
    for name in states:
        (units / f"dray-{name}.service").write_text(OLD_UNIT.format(name))

    async def call(_, *words):
        verbs.append(next(word for word in words if not word.startswith("-")))
        return 0, states.get(words[-1].removeprefix("dray-").removesuffix(".service"), "")

    services = SystemdServiceManager(layout, call)
    monkeypatch.setattr(installation, "detect_service_manager", lambda _: services)
    monkeypatch.setattr(job, "detect_trials", lambda _: switch.SystemdTrials(layout, call))
    return verbs


def activate(layout):
    """Switch to the bundle, and return the current release."""
    asyncio.run(job.switch_node(layout, "2.0", 1.0))
    return releases.read_current_release(layout)


def test_stopped_units_get_the_release_and_the_later_settings(layout, monkeypatch):
    """A unit whose stop has timed out counts as failed."""
    verbs = use_systemd(layout, monkeypatch, node="failed", scheduler="inactive")
    assert activate(layout) == "2.0"
    units = layout.root / "etc/systemd/system"
    text = (units / "dray-node.service").read_text()
    assert f"ExecStart={layout.current_release_link}/bin/python " in text
    assert ("MemoryMin=" in text, (units / SLICE_DROP_IN).exists()) == (True, True)
    assert set(verbs) == {"show", "daemon-reload", "try-restart"}


@pytest.mark.parametrize("state", ["active", "activating"])
@pytest.mark.parametrize("name", ["node", "scheduler"])
def test_a_daemon_that_runs_or_keeps_crashing_gets_a_trial(layout, monkeypatch, name, state):
    """One is enough."""
    use_systemd(layout, monkeypatch, **{"node": "inactive", "scheduler": "inactive", name: state})
    with pytest.raises(FailedPrecondition, match="trial"):
        activate(layout)
    assert not releases.read_current_release(layout)


def test_a_stopped_unit_of_the_administrator_is_refused(layout, monkeypatch):
    """It would go on starting the old release."""
    use_systemd(layout, monkeypatch, node="inactive", scheduler="inactive")
    unit = layout.root / "etc/systemd/system/dray-node.service"
    unit.write_text("[Service]\nExecStart=/opt/dray/bin/dray node run\n")
    with pytest.raises(FailedPrecondition, match="dray did not write it"):
        activate(layout)


def test_without_systemd_neither_a_supervisor_nor_a_node_may_run(layout, monkeypatch):
    """Another init system may have started the node."""
    lock = lock_directory(layout.node_data_directory)
    with pytest.raises(FailedPrecondition, match="trial"):
        activate(layout)
    os.close(lock)
    with monkeypatch.context() as patch:
        patch.setattr(switch, "send_control_request", AsyncMock(return_value=""))
        with pytest.raises(FailedPrecondition, match="trial"):
            activate(layout)
    assert activate(layout) == "2.0"
