"""A manager that joins again keeps its etcd, unless the cluster's servers have forgotten it."""

from __future__ import annotations

import argparse
import asyncio
import io
from dataclasses import replace
from pathlib import Path

import pytest

from dray.access.authority import Authority, key_pem, new_key
from dray.access.ca_rotation import CaBundle
from dray.access.token import Token
from dray.addresses import HostPort
from dray.cli.commands.join import prepare_setup
from dray.cli.context import Context
from dray.cli.settings import CliSettings
from dray.client.joining import JoinResult
from dray.clock import SystemClock
from dray.errors import FailedPrecondition
from dray.host import setup
from dray.host.layout import Layout
from dray.host.setup import HostOptions, Setup
from dray.host.store import certificate
from dray.host.store.members import has_etcd_data
from dray.model import ClusterRecord
from dray.node.agent.core.identity import NodeConfig
from dray.node.agent.disk.data_directory import Disk
from dray.tls import Tls
from dray.views import JoinResponse, ManagerKeys
from tests.builders import CLUSTER_ID, a_node
from tests.unit.host.test_steps import Daemons

PLACE = HostOptions("n2", "192.0.2.2")


def admitted(*, is_manager: bool) -> JoinResult:
    """Return what a token lets a machine have."""
    authority = Authority.new(SystemClock().unix_s())
    urls = ("https://192.0.2.1:7404",)
    keys = ManagerKeys(b"s" * 32, CaBundle(authority).pem, key_pem(authority.key), urls)
    reply = JoinResponse(name="n2", manager_keys=keys if is_manager else None)
    return JoinResult(reply, b"")


@pytest.mark.parametrize("is_known", [True, False], ids=["known", "forgotten"])
def test_only_a_forgotten_server_comes_anew(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, *, is_known: bool
) -> None:
    """Its data are set aside, and both daemons that use them end before."""
    monkeypatch.setattr(certificate, "_local_addresses", list)
    asked: list[tuple[str, str]] = []

    def is_member(urls: str, _: Tls, name: str) -> bool:
        asked.append((urls, name))
        return is_known

    monkeypatch.setattr(setup, "is_member", is_member)
    layout, daemons, said = Layout(tmp_path), Daemons(), list[str]()
    log = layout.store_data / "member/wal/0.wal"
    log.parent.mkdir(parents=True)
    log.touch()
    made = Setup(layout, daemons, said.append)
    is_forgotten = asyncio.run(made._is_forgotten(PLACE, admitted(is_manager=True)))
    assert is_forgotten is not is_known
    assert asked == [("https://192.0.2.1:7404", "n2")]
    assert has_etcd_data(layout) is is_known
    assert daemons.calls == ([] if is_known else ["stop scheduler", "stop etcd"])
    assert (layout.manager / "etcd.before-join/member/wal/0.wal").exists() is not is_known


def test_a_token_for_workers_says_nothing_of_etcd(tmp_path: Path) -> None:
    """The machine has a new certificate, and that is all."""
    made = Setup(Layout(tmp_path), Daemons(), pytest.fail)
    assert not asyncio.run(made._is_forgotten(PLACE, admitted(is_manager=False)))
    assert not any(tmp_path.iterdir())


OTHERS = ("10.0.0.2", "db1", "unix:///run/other.sock")


@pytest.fixture
def member(tmp_path: Path) -> Layout:
    """Return the paths of a manager that was off while all authorities were replaced."""
    layout = Layout(tmp_path)
    own, (address, name, docker_host) = layout.identity, OTHERS
    for path in (own.cert, own.key, own.ca, layout.node_settings, layout.scheduler_settings):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch()
    own.ca.write_bytes(Authority.new(0.0).pem)
    layout.node_settings.write_text(
        f'scheduler = ["192.0.2.1:7400"]\nname = "{name}"\nadvertise = "{address}"\n'
        f'tls_cert = "{own.cert}"\ntls_key = "{own.key}"\ntls_ca = "{own.ca}"\n'
        f'docker_host = "{docker_host}"\ndata_dir = "{layout.node_data}"\n'
    )
    layout.node_data.mkdir()
    record = replace(a_node(1), name=name)
    Disk(layout.node_data).write_config(NodeConfig(ClusterRecord(CLUSTER_ID), record))
    return layout


def test_what_nobody_types_stays_as_it_is(member: Layout, monkeypatch: pytest.MonkeyPatch) -> None:
    """A manager that comes back keeps its address, name and engine, and so does its etcd."""
    monkeypatch.setattr(Layout.__init__, "__defaults__", (member.root,))  # `Layout()` is this one
    context = Context(CliSettings(), io.StringIO(), io.StringIO())
    given = argparse.Namespace(advertise="", name="", docker_host="")
    _, place = prepare_setup(given, context)
    assert (place.address, place.name, place.docker_host) == OTHERS
    given.advertise = "10.0.0.3"
    assert prepare_setup(given, context)[1].address == "10.0.0.3"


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
def test_a_manager_with_old_authorities_comes_back_with_one_use_of_a_token(
    member: Layout, monkeypatch: pytest.MonkeyPatch, *, is_known: bool
) -> None:
    """The cluster's id tells that it is the machine's own, not an authority that has ended."""
    entered, daemons = Entered(), Daemons()
    monkeypatch.setattr(certificate, "_local_addresses", list)
    monkeypatch.setattr(setup, "join_with_token", entered.enter)
    monkeypatch.setattr(setup, "is_member", lambda *_: is_known)
    lineage = CaBundle(Authority.new(0.0))
    certificate.issue_store_certificate(member, lineage, "10.0.0.2", 0.0)
    made = Setup(member, daemons, lambda _: None)

    async def check(*_: object, **__: object) -> None:
        """Find everything there."""

    class Reached(Exception):
        """The machine was let in, and goes on."""

    def client(*_: object, **__: object) -> None:
        raise Reached

    monkeypatch.setattr(made._steps, "check", check)
    monkeypatch.setattr(setup, "Client", client)
    token = Token.new(new_key().public_key()).text
    joining = made.join(HostPort("192.0.2.1", 7400), token, PLACE, is_manager=True)
    if is_known:
        assert asyncio.run(joining).is_renewed
        assert daemons.calls == ["restart etcd", "restart scheduler", "restart node"]
    else:
        with pytest.raises(Reached):
            asyncio.run(joining)
    assert entered.meant == [CLUSTER_ID]


def test_a_machine_of_another_cluster_keeps_its_containers(
    member: Layout, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The message does not send whoever has an old token to `dray leave`."""
    entered = Entered()
    entered.meant.append("")
    monkeypatch.setattr(setup, "join_with_token", entered.enter)
    token = Token.new(new_key().public_key()).text
    made = Setup(member, Daemons(), pytest.fail)
    with pytest.raises(FailedPrecondition, match=r"belongs to a cluster already.*used up") as told:
        asyncio.run(made.join(HostPort("192.0.2.1", 7400), token, PLACE, is_manager=False))
    assert "of its own cluster" in told.value.hint
