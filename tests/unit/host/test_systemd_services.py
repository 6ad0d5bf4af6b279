"""dray installs, starts, stops and removes its systemd units."""

from __future__ import annotations

import asyncio
import sys
from pathlib import Path
from unittest.mock import Mock

import pytest

from dray.errors import FailedPrecondition
from dray.host import packaged
from dray.host.core.units import (
    SEALS_LINK,
    SEALS_UNIT,
    SLICE_DROP_IN,
    VPN_DROP_IN,
    render_slice_drop_in,
)
from dray.host.layout import HostLayout
from dray.host.leaving import existing_dray_paths
from dray.host.packaged import start_missing_docker_api
from dray.host.supervision.services import (
    IGNORE_DEPENDENCIES_FLAG,
    ForegroundServiceManager,
    SystemdServiceManager,
    detect_service_manager,
)


class Calls:
    """Commands of systemd, which answer what a test says."""

    def __init__(self) -> None:
        self.made: list[str] = []
        self.answers: dict[str, tuple[int, str]] = {}

    async def call(self, *command: str) -> tuple[int, str]:
        """Note a command, and answer it."""
        text = " ".join(command).replace("systemctl --quiet ", "")
        self.made.append(text)
        found = (answer for begin, answer in self.answers.items() if text.startswith(begin))
        return next(found, (0, ""))


def test_systemd_is_used_where_it_is_the_init_system(tmp_path: Path) -> None:
    """Its folder in /run says so, as for `sd_booted`."""
    assert isinstance(detect_service_manager(HostLayout(tmp_path)), ForegroundServiceManager)
    (tmp_path / "run/systemd/system").mkdir(parents=True)
    assert isinstance(detect_service_manager(HostLayout(tmp_path)), SystemdServiceManager)


async def test_start_installs_and_enables_the_unit_and_stop_removes_it(tmp_path: Path) -> None:
    """It is written before systemd hears of it, and nothing stays of it."""
    calls = Calls()
    services = SystemdServiceManager(HostLayout(tmp_path), calls.call)
    await services.start("scheduler")
    unit = "dray-scheduler.service"
    assert calls.made == [
        "daemon-reload",
        f"enable {unit}",
        f"start {IGNORE_DEPENDENCIES_FLAG} {unit}",
    ]
    file = tmp_path / "etc/systemd/system" / unit
    text = await asyncio.to_thread(file.read_text)
    settings = tmp_path / "etc/dray/scheduler.toml"
    started = f"ExecStart={sys.executable} -P -m dray.cli scheduler run --config {settings}\n"
    assert started in text
    calls.made.clear()
    await services.stop("scheduler")
    assert calls.made == [f"stop {unit}", f"disable {unit}", "daemon-reload"]
    assert not await asyncio.to_thread(file.exists)


async def test_the_slice_protects_memory_for_as_long_as_the_node_is_installed(tmp_path) -> None:
    """An upgrade adds the drop-in to an earlier installation."""
    services = SystemdServiceManager(HostLayout(tmp_path), Calls().call)
    file = tmp_path / "etc/systemd/system" / SLICE_DROP_IN
    await services.start("node")
    await asyncio.to_thread(file.unlink)
    await services.update_definitions()
    assert "[Slice]\nMemoryMin=" in await asyncio.to_thread(file.read_text)
    await services.stop("node")
    assert not await asyncio.to_thread(file.exists)


def test_completing_an_upgrade_updates_the_units_of_an_earlier_build(tmp_path, monkeypatch) -> None:
    """That build knows no memory protection."""
    layout = HostLayout(tmp_path)
    services = SystemdServiceManager(layout, Calls().call)
    monkeypatch.setattr(packaged, "HostLayout", lambda: layout)
    monkeypatch.setattr(packaged, "detect_service_manager", lambda _: services)
    asyncio.run(services.start("node"))
    file = tmp_path / "etc/systemd/system" / SLICE_DROP_IN
    file.unlink()
    packaged.main(["complete"])
    assert "MemoryMin=" in file.read_text()


@pytest.mark.parametrize(("host_mib", "protected_mib"), [(512, 128), (2_048, 480), (65_536, 480)])
def test_at_most_a_quarter_of_a_hosts_memory_is_protected(host_mib, protected_mib) -> None:
    """The kernel would kill a container rather than reclaim it."""
    assert render_slice_drop_in(host_mib * 2**20).endswith(f"\nMemoryMin={protected_mib}M\n")


async def test_the_docker_api_daemon_is_installed_with_a_socket_unit(tmp_path: Path) -> None:
    """Systemd opens it with the machine, and keeps it while the daemon ends and starts."""
    calls = Calls()
    services = SystemdServiceManager(HostLayout(tmp_path), calls.call)
    await services.start("docker-api")
    units = ["dray-docker-api.socket", "dray-docker-api.service"]
    assert calls.made == [
        "daemon-reload",
        f"enable {units[0]}",
        f"start {IGNORE_DEPENDENCIES_FLAG} {units[0]}",
    ]
    files = [tmp_path / "etc/systemd/system" / unit for unit in units]
    text = await asyncio.to_thread(files[1].read_text)
    assert "docker-api --config" in text
    assert "--listeners 3,4\n" in text
    calls.made.clear()
    await services.restart("docker-api")
    assert calls.made == [f"restart {IGNORE_DEPENDENCIES_FLAG} {units[1]}"]
    calls.made.clear()
    await services.stop("docker-api")
    assert calls.made == [f"stop {' '.join(units)}", f"disable {units[0]}", "daemon-reload"]
    assert not await asyncio.to_thread(lambda: any(file.exists() for file in files))


async def test_a_user_written_unit_is_kept(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """The manual once had people write one of that name, for a socket that Traefik has mounted."""
    layout, calls = HostLayout(tmp_path), Calls()
    file = tmp_path / "etc/systemd/system/dray-docker-api.service"
    text = (
        "[Service]\nExecStart=/usr/local/bin/dray docker-api --socket /run/dray-api/docker.sock\n"
    )
    await asyncio.to_thread(file.parent.mkdir, parents=True)
    await asyncio.to_thread(file.write_text, text)
    services = SystemdServiceManager(layout, calls.call)
    with pytest.raises(
        FailedPrecondition, match=r"dray-docker-api\.service was not written by dray"
    ):
        await services.start("docker-api")
    await services.stop("docker-api")
    assert calls.made == []
    assert await asyncio.to_thread(existing_dray_paths, layout) == []
    for path in (layout.node_settings_file, tmp_path / "run/systemd/system/x"):
        await asyncio.to_thread(path.parent.mkdir, parents=True)
        await asyncio.to_thread(path.touch)
    await start_missing_docker_api(layout)  # an upgrade, which goes on
    assert "rename yours" in capsys.readouterr().err
    assert await asyncio.to_thread(file.read_text) == text


@pytest.mark.parametrize("unit", ["missing", "one socket", "current", "masked"])
async def test_only_a_missing_or_outdated_docker_api_is_installed(tmp_path, monkeypatch, unit):
    """The administrator may have disabled, edited or masked the current unit."""
    layout, calls = HostLayout(tmp_path), Calls()
    services = SystemdServiceManager(layout, calls.call)
    monkeypatch.setattr(packaged, "detect_service_manager", lambda _: services)
    await services.start("docker-api")
    calls.made.clear()

    def prepare():
        layout.settings_directory.mkdir(parents=True)
        layout.node_settings_file.touch()
        file = tmp_path / "etc/systemd/system/dray-docker-api.socket"
        if unit != "current":
            file.unlink()
        if unit == "one socket":
            file.write_text("[Socket]\nListenStream=/run/dray/docker.sock\n")
        if unit == "masked":
            file.symlink_to("/dev/null")

    await asyncio.to_thread(prepare)
    await start_missing_docker_api(layout)
    assert ("enable dray-docker-api.socket" in calls.made) == (unit in ("missing", "one socket"))


async def test_stopping_a_missing_unit_succeeds(tmp_path: Path) -> None:
    """A machine that is taken out of a cluster may lack any daemon."""
    calls = Calls()
    calls.answers["stop"] = (5, "Unit dray-etcd.service not loaded.")
    await SystemdServiceManager(HostLayout(tmp_path), calls.call).stop("etcd")
    assert calls.made == ["stop dray-etcd.service"]


async def test_a_failed_systemctl_call_raises_with_its_output(tmp_path: Path) -> None:
    """With its own words."""
    calls = Calls()
    calls.answers["restart"] = (1, "Access denied")
    with pytest.raises(FailedPrecondition, match=r"restart .* dray-node\.service: Access denied"):
        await SystemdServiceManager(HostLayout(tmp_path), calls.call).restart("node")


async def test_a_failed_unit_is_explained_by_its_journal_tail(tmp_path: Path) -> None:
    """The end of its journal says it; of one that runs there is nothing to say."""
    calls = Calls()
    calls.answers["journalctl --quiet --no-pager --output=cat --lines=15 --unit"] = (0, "no python")
    calls.answers["systemctl show"] = (0, "ActiveState=activating\nNRestarts=4")
    services = SystemdServiceManager(HostLayout(tmp_path), calls.call)
    assert await services.describe_failure("node") == "no python"
    calls.answers["journalctl --quiet --no-pager --output=cat --lines=15 _SYS"] = (
        0,
        "no such port",
    )
    assert await services.describe_failure("node") == "no such port"
    calls.answers["systemctl show"] = (0, "ActiveState=active\nNRestarts=0")
    assert await services.describe_failure("node") == ""


async def test_the_daemons_stop_before_the_vpn_with_the_nodes_address(tmp_path, monkeypatch):
    """An upgrade keeps that while the VPN is down. `lo` stands in for its interface."""
    settings = Mock(advertise="127.0.0.1")
    monkeypatch.setattr("dray.host.supervision.services.read_node_settings", lambda _: settings)
    services = SystemdServiceManager(HostLayout(tmp_path), Calls().call)
    file = tmp_path / "etc/systemd/system" / VPN_DROP_IN
    await services.start("node")
    settings.advertise = "192.0.2.77"
    await services.update_definitions()
    after = (await asyncio.to_thread(file.read_text)).partition("\nAfter=")[2].split()
    assert {"wg-quick@lo.service", "tailscaled.service"} <= set(after)
    await services.stop("node")
    assert not await asyncio.to_thread(file.exists)


def test_the_unit_for_seals_comes_and_goes_with_the_node(tmp_path: Path) -> None:
    """An upgrade adds it, unless it is masked. The drop-in for VPNs must not apply to it."""
    layout, units = HostLayout(tmp_path), tmp_path / "etc/systemd/system"
    services = SystemdServiceManager(layout, Calls().call)
    unit, link = units / SEALS_UNIT, units / SEALS_LINK
    asyncio.run(services.start("node"))
    text = link.read_text()
    assert "\nBefore=basic.target " in text
    assert not SEALS_UNIT.startswith("dray-")
    assert {unit, link} <= set(existing_dray_paths(layout))
    unit.unlink()
    asyncio.run(services.update_definitions())
    assert link.read_text() == text
    unit.unlink()
    unit.symlink_to("/dev/null")
    asyncio.run(services.update_definitions())
    assert not link.read_text()
    asyncio.run(services.stop("node"))
    assert not {unit, link} & set(existing_dray_paths(layout))
