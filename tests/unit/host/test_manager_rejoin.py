"""A manager that joins again keeps its etcd, unless the cluster's servers have forgotten it."""

from __future__ import annotations

import argparse
import asyncio
import io
from dataclasses import replace
from pathlib import Path

import pytest

from dray.access.authority import CertificateAuthority, generate_private_key, private_key_to_pem
from dray.access.ca_rotation import CaBundle
from dray.access.identity import REMOVED_NODE_ERROR_KEY
from dray.access.token import Token
from dray.addresses import HostPort
from dray.cli.base.context import Context
from dray.cli.base.settings import CliSettings
from dray.cli.commands.join import prepare_host_setup
from dray.client.joining import JoinResult
from dray.clock import SystemClock
from dray.errors import FailedPrecondition, PermissionDenied
from dray.host import setup, steps
from dray.host.layout import HostLayout
from dray.host.setup import HostSetup
from dray.host.steps import HostOptions, SetupSteps
from dray.host.store import certificate
from dray.host.store.members import has_etcd_data
from dray.model import ClusterRecord
from dray.node.agent.core.identity import Identity, NodeConfig
from dray.node.agent.disk.data_directory import DataDirectory
from dray.tls import Tls
from dray.views import JoinResponse, ManagerKeys
from tests.support.builders import CLUSTER_ID, a_node
from tests.unit.host.fakes import Daemons

PLACE = HostOptions("n2", "192.0.2.2")


def admitted(*, is_manager: bool) -> JoinResult:
    """Return what a token lets a machine have."""
    authority = CertificateAuthority.new(SystemClock().unix_s())
    urls = ("https://192.0.2.1:7404",)
    keys = ManagerKeys(b"s" * 32, CaBundle(authority).pem, private_key_to_pem(authority.key), urls)
    reply = JoinResponse(name="n2", manager_keys=keys if is_manager else None)
    return JoinResult(reply, b"")


@pytest.mark.parametrize("is_known", [True, False], ids=["known", "forgotten"])
def test_etcd_data_is_moved_aside_only_if_the_member_was_removed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, *, is_known: bool
) -> None:
    """Its data are set aside, and both daemons that use them end before."""
    monkeypatch.setattr(certificate, "_list_global_ip_addresses", list)
    asked: list[tuple[str, str]] = []

    def is_member(urls: str, _: Tls, name: str) -> bool:
        asked.append((urls, name))
        return is_known

    monkeypatch.setattr(setup, "is_etcd_member", is_member)
    layout, daemons, said = HostLayout(tmp_path), Daemons(), list[str]()
    log = layout.etcd_data_directory / "member/wal/0.wal"
    log.parent.mkdir(parents=True)
    log.touch()
    made = HostSetup(layout, daemons, said.append)
    is_forgotten = asyncio.run(made._reset_etcd_if_not_member(PLACE, admitted(is_manager=True)))
    assert is_forgotten is not is_known
    assert asked == [("https://192.0.2.1:7404", "n2")]
    assert has_etcd_data(layout) is is_known
    assert daemons.calls == ([] if is_known else ["stop scheduler", "stop etcd"])
    assert (layout.manager_directory / "etcd.before-join/member/wal/0.wal").exists() is not is_known


def test_a_worker_token_leaves_etcd_untouched(tmp_path: Path) -> None:
    """The machine has a new certificate, and that is all."""
    made = HostSetup(HostLayout(tmp_path), Daemons(), pytest.fail)
    assert not asyncio.run(made._reset_etcd_if_not_member(PLACE, admitted(is_manager=False)))
    assert not any(tmp_path.iterdir())


OTHERS = ("10.0.0.2", "db1", "unix:///run/other.sock")


@pytest.fixture
def member(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> HostLayout:
    """Return the paths of a manager that was off while all authorities were replaced."""
    monkeypatch.setattr("os.geteuid", lambda: 0)
    layout = HostLayout(tmp_path)
    own, (address, name, docker_host) = layout.node_tls_files, OTHERS
    for path in (
        own.cert,
        own.key,
        own.ca,
        layout.node_settings_file,
        layout.scheduler_settings_file,
    ):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch()
    own.ca.write_bytes(CertificateAuthority.new(0.0).pem)
    layout.node_settings_file.write_text(
        f'scheduler = ["192.0.2.1:7400"]\nname = "{name}"\nadvertise = "{address}"\n'
        f'tls_cert = "{own.cert}"\ntls_key = "{own.key}"\ntls_ca = "{own.ca}"\n'
        f'docker_host = "{docker_host}"\ndata_dir = "{layout.node_data_directory}"\n'
    )
    layout.node_data_directory.mkdir()
    record = replace(a_node(1), name=name)
    DataDirectory(layout.node_data_directory).write_identity(Identity(record.node_id, 1))
    DataDirectory(layout.node_data_directory).write_config(
        NodeConfig(ClusterRecord(CLUSTER_ID), record)
    )
    return layout


def test_a_rejoin_keeps_address_name_and_docker_host_unless_flags_are_given(
    member: HostLayout, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A manager that comes back keeps its address, name and engine, and so does its etcd."""
    monkeypatch.setattr(
        HostLayout.__init__, "__defaults__", (member.root,)
    )  # `HostLayout()` is this one
    context = Context(CliSettings(), io.StringIO(), io.StringIO())
    given = argparse.Namespace(advertise="", name="", docker_host="")
    _, place = prepare_host_setup(given, context)
    assert (place.address, place.name, place.docker_host) == OTHERS
    given.advertise = "10.0.0.3"
    assert prepare_host_setup(given, context)[1].address == "10.0.0.3"


class Entered:
    """A cluster that lets a machine in once, as `--uses 1` has it."""

    def __init__(self) -> None:
        self.reply = admitted(is_manager=True)
        self.meant: list[str] = []

    async def enter(self, *_: object, cluster_id: str, **__: object) -> JoinResult:
        """Let it in, or refuse it as a scheduler of another cluster does."""
        self.meant.append(cluster_id)
        if len(self.meant) > 1:
            raise FailedPrecondition("the token was used up")
        return self.reply


@pytest.mark.parametrize("is_known", [True, False], ids=["known", "forgotten"])
def test_a_manager_with_an_outdated_ca_rejoins_by_cluster_id_using_the_token_once(
    member: HostLayout, monkeypatch: pytest.MonkeyPatch, *, is_known: bool
) -> None:
    """The cluster's id tells that it is the machine's own, not an authority that has ended."""
    entered, daemons = Entered(), Daemons()
    monkeypatch.setattr(certificate, "_list_global_ip_addresses", list)
    monkeypatch.setattr(setup, "join_with_token", entered.enter)
    monkeypatch.setattr(setup, "is_etcd_member", lambda *_: is_known)
    lineage = CaBundle(CertificateAuthority.new(0.0))
    certificate.issue_etcd_certificate(member, lineage, "10.0.0.2", 0.0)
    made = HostSetup(member, daemons, lambda _: None)

    async def check(*_: object, **__: object) -> None:
        """Find everything there."""

    class Reached(Exception):
        """The machine was let in, and goes on."""

    def client(*_: object, **__: object) -> None:
        raise Reached

    monkeypatch.setattr(made._steps, "check_preflight", check)
    monkeypatch.setattr(setup, "Client", client)
    token = Token.new(generate_private_key().public_key()).text
    joining = made.join_cluster(HostPort("192.0.2.1", 7400), token, PLACE, is_manager=True)
    if is_known:
        assert asyncio.run(joining).is_certificate_renewal
        assert daemons.calls == ["restart etcd", "restart scheduler", "restart node"]
    else:
        with pytest.raises(Reached):
            asyncio.run(joining)
    assert entered.meant == [CLUSTER_ID]


def test_joining_is_refused_on_a_host_of_another_cluster(
    member: HostLayout, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The message does not send whoever has an old token to `dray leave`."""
    entered = Entered()
    entered.meant.append("")
    monkeypatch.setattr(setup, "join_with_token", entered.enter)
    token = Token.new(generate_private_key().public_key()).text
    made = HostSetup(member, Daemons(), pytest.fail)
    with pytest.raises(FailedPrecondition, match=r"belongs to a cluster already.*used up") as told:
        asyncio.run(made.join_cluster(HostPort("192.0.2.1", 7400), token, PLACE, is_manager=False))
    assert "of its own cluster" in told.value.hint


def reset_node_id(layout: HostLayout) -> DataDirectory:
    """Give the host a new node id, as its daemon does after `dray node rm`."""
    disk = DataDirectory(layout.node_data_directory)
    disk.write_identity(Identity(a_node(2).node_id, 0))
    return disk


class RemovedDaemon(Daemons):
    """The daemon of a removed node: it takes a new id, and is admitted after a restart."""

    def __init__(self, layout: HostLayout) -> None:
        super().__init__()
        self.layout = layout

    async def start(self, name: str) -> None:
        """Learn of the removal."""
        await asyncio.to_thread(reset_node_id, self.layout)

    async def restart(self, name: str) -> None:
        """Be admitted."""
        config = NodeConfig(ClusterRecord(CLUSTER_ID), a_node(2))
        await asyncio.to_thread(DataDirectory(self.layout.node_data_directory).write_config, config)

    restart_if_running = restart


@pytest.mark.parametrize("reaches_leader", [True, False])
async def test_a_node_that_missed_its_removal_joins_with_a_new_id_or_is_refused(
    member: HostLayout, monkeypatch: pytest.MonkeyPatch, reaches_leader: bool
) -> None:
    """Its daemon was stopped, so it still has the id that gossip never readmits."""
    ids = []

    async def join(*_, node_id, **__):
        ids.append(node_id)
        if node_id == a_node(1).node_id:
            raise PermissionDenied("removed", context={REMOVED_NODE_ERROR_KEY: node_id})
        return admitted(is_manager=False)

    monkeypatch.setattr(setup, "join_with_token", join)
    monkeypatch.setattr(steps, "RETIREMENT_TIMEOUT_S", -1)
    daemons = RemovedDaemon(member) if reaches_leader else Daemons()
    token = Token.new(generate_private_key().public_key()).text
    joining = HostSetup(member, daemons, lambda _: None).join_cluster(
        HostPort("192.0.2.1", 7400), token, PLACE, is_manager=False
    )
    if reaches_leader:
        assert not (await joining).is_certificate_renewal
        assert ids == [a_node(1).node_id, a_node(2).node_id]
    else:
        with pytest.raises(PermissionDenied):
            await joining


async def test_the_node_daemon_restarts_after_an_id_reset_with_unchanged_settings(
    member: HostLayout,
) -> None:
    """A running daemon keeps its old id, which the leader refuses."""
    daemons = Daemons()
    steps = SetupSteps(member, daemons, pytest.fail)

    async def restarts() -> bool:
        daemons.calls.clear()
        await steps.start_node("join", PLACE, PLACE.address, ["192.0.2.1:7400"])
        return "restart node" in daemons.calls

    assert await restarts()
    assert not await restarts()
    await asyncio.to_thread(reset_node_id, member)
    assert await restarts()


async def test_wait_until_joined_ignores_the_config_of_the_old_node_id(
    member: HostLayout,
) -> None:
    """The configuration of its old id is still on disk."""
    disk = await asyncio.to_thread(reset_node_id, member)
    config = NodeConfig(ClusterRecord(CLUSTER_ID), a_node(2))

    class AdmittedAfterOnePoll(Daemons):
        async def describe_failure(self, _: str) -> str:
            await asyncio.to_thread(disk.write_config, config)
            return ""

    await SetupSteps(member, AdmittedAfterOnePoll(), lambda _: None).wait_until_joined()
    assert await asyncio.to_thread(disk.read_config) == config


async def test_a_removed_manager_that_joins_as_a_worker_is_warned(
    member: HostLayout, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its etcd is no member any more, and only `--manager` adds it again."""
    await asyncio.to_thread(reset_node_id, member)
    monkeypatch.setattr(setup, "join_with_token", Entered().enter)
    token = Token.new(generate_private_key().public_key()).text
    messages: list[str] = []
    await HostSetup(member, RemovedDaemon(member), messages.append).join_cluster(
        HostPort("192.0.2.1", 7400), token, PLACE, is_manager=False
    )
    assert any("--manager" in message for message in messages)


async def test_a_join_that_waits_names_the_unreachable_managers(
    member: HostLayout, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A follower accepts the token even if the leader's firewall is closed."""
    await asyncio.to_thread(reset_node_id, member)
    leader, follower = HostPort("192.0.2.1", 7400), HostPort("192.0.2.3", 7400)

    async def accepts(address: HostPort) -> bool:
        return address == follower

    monkeypatch.setattr(steps, "_accepts_connections", accepts)
    monkeypatch.setattr(steps, "ADMISSION_PATIENCE_S", 0)
    monkeypatch.setattr(steps, "READY_TIMEOUT_S", -1)
    messages: list[str] = []
    with pytest.raises(FailedPrecondition, match=f"cannot connect to {leader};"):
        await SetupSteps(member, Daemons(), messages.append).wait_until_joined([leader, follower])
    assert f"cannot connect to {leader};" in messages[0]
