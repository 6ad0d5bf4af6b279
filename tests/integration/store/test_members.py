"""etcd as dray sets it up: it grows from one machine to three, and outlives the loss of one."""

from __future__ import annotations

import asyncio
import socket
import ssl
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from dray.access.authority import CertificateAuthority
from dray.access.ca_rotation import CaBundle
from dray.addresses import parse_service_url
from dray.cluster.ports import STORE_PORT
from dray.errors import AlreadyExists, FailedPrecondition, NotFound
from dray.host.store.certificate import (
    issue_etcd_certificate,
    read_etcd_ca,
)
from dray.host.store.members import (
    add_etcd_learner,
    has_etcd_data,
    promote_member,
    remove_member,
    update_member_peer_url,
)
from dray.scheduler.store.etcd import EtcdStore
from dray.scheduler.store.etcd.member_sync import fetch_current_members_status
from tests.integration.store.etcd_cluster import QUICK, found, join, members_of, write
from tests.integration.store.etcd_host import NOW_S, StoreMachine, machines
from tests.lab.wait import wait_for


@pytest.fixture
def three(tmp_path: Path) -> Iterator[list[StoreMachine]]:
    """Lend three machines of one authority; nothing runs on them yet."""
    with machines(tmp_path, 3) as lent:
        yield lent


def shown_by(machine: StoreMachine) -> bytes | None:
    """Return the certificate that a machine's etcd shows."""
    files = machine.layout.etcd_tls_files
    context = ssl.create_default_context(cafile=str(files.ca))
    context.load_cert_chain(files.cert, files.key)
    with (
        socket.create_connection((machine.address, STORE_PORT)) as plain,
        context.wrap_socket(plain, server_hostname=machine.address) as secured,
    ):
        return secured.getpeercert(binary_form=True)


def test_etcd_grows_to_three_members_and_survives_losing_one(three: list[StoreMachine]) -> None:
    """Each machine takes writes; with one gone the two others go on, and it can be replaced."""
    first, second, third = three
    found(first)
    join(first, second)
    join(first, third)
    for machine in three:
        wait_for(partial(write, machine, "/each"), f"{machine.name} takes writes")
    assert not any(member.is_learner for member in members_of(first).values())

    third.pause()  # etcd itself counts such a member as active
    wait_for(lambda: write(first, "/without"), "two of three take writes")
    with pytest.raises(FailedPrecondition, match=r"without n2, etcd would lose its quorum") as e:
        remove_member(first.url, first.tls, "n2")
    assert e.value.__cause__ is None, "etcd refuses only because its members are new"
    third.kill()
    assert remove_member(first.url, first.tls, "n3")
    assert not remove_member(first.url, first.tls, "n3")
    assert members_of(first).keys() == {"n1", "n2"}


async def test_the_status_lists_the_current_members(
    three: list[StoreMachine], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Keys are retired by it, so one that has just joined counts, and one just removed does not."""
    first, second, third = three
    await asyncio.to_thread(found, first)
    own = parse_service_url(first.url).address
    store = EtcdStore([own], await asyncio.to_thread(lambda: first.tls), limits=QUICK)

    async def servers() -> set[str]:
        status = await fetch_current_members_status(store, own)
        return {each.address.removesuffix(f":{STORE_PORT}") for each in status.members}

    def add(machine: StoreMachine) -> None:
        join(first, machine)
        wait_for(partial(write, machine, "/each"), f"{machine.name} takes writes")

    both = {first.address, second.address}
    try:
        assert await servers() == {first.address}
        await asyncio.to_thread(add, second)
        assert await servers() == both
        await asyncio.to_thread(add, third)
        assert await servers() == {*both, third.address}
        await asyncio.to_thread(lambda: remove_member(first.url, first.tls, third.name))
        assert await servers() == both
        await asyncio.to_thread(second.kill)
        assert await servers() == both, "without a majority, those last known"
        while not (await store.status()).members[0].lacks_leader:
            await asyncio.sleep(0.05)
        monkeypatch.setattr(store, "members", lambda: pytest.fail("asked where nobody can answer"))
        assert await servers() == both
    finally:
        await store.close()


def test_adding_the_same_learner_again_is_idempotent_and_blocks_other_joins(
    three: list[StoreMachine],
) -> None:
    """A repeated call finds its entry; meanwhile no other machine can join, and is told why."""
    first, second, third = three
    found(first)
    cluster = add_etcd_learner(first.url, second.tls, "n2", second.address)
    assert set(cluster.split(",")) == {f"n1={_peer(first)}", f"n2={_peer(second)}"}
    assert add_etcd_learner(first.url, second.tls, "n2", second.address) == cluster
    with pytest.raises(FailedPrecondition, match="another member is joining etcd"):
        add_etcd_learner(first.url, third.tls, "n3", third.address, wait_s=0.0)
    with pytest.raises(AlreadyExists, match="another server named n1"):
        add_etcd_learner(first.url, third.tls, "n1", third.address)
    with pytest.raises(NotFound, match="let it join first"):
        promote_member(first.url, third.tls, third.address)
    assert remove_member(first.url, first.tls, "n2", second.address)
    with pytest.raises(FailedPrecondition, match="only member"):
        remove_member(first.url, first.tls, "n1")


def test_a_member_that_lost_its_data_rejoins_with_a_new_id(three: list[StoreMachine]) -> None:
    """With its data it stays the member that it is."""
    first, second, third = three
    found(first)
    join(first, second)
    old = members_of(first)["n2"].member_id
    assert has_etcd_data(second.layout)
    assert not has_etcd_data(third.layout)
    with pytest.raises(
        FailedPrecondition, match="n3 has data of an etcd that it does not belong to"
    ):
        add_etcd_learner(first.url, third.tls, "n3", third.address, has_data=True)
    add_etcd_learner(first.url, second.tls, "n2", second.address, has_data=True)
    assert members_of(first)["n2"].member_id == old
    add_etcd_learner(first.url, second.tls, "n2", second.address)
    assert old not in {member.member_id for member in members_of(first).values()}


def test_a_member_accepts_writes_after_an_address_change(three: list[StoreMachine]) -> None:
    """The others are told once; the machine comes back there with its data."""
    first, second, third = three
    found(first)
    join(first, second)
    wait_for(lambda: write(second, "/before"), "the second takes writes")
    address = third.address
    assert update_member_peer_url(first.url, first.tls, "n2", address)
    assert not update_member_peer_url(first.url, first.tls, "n2", address)
    with pytest.raises(NotFound, match="no server named n9"):
        update_member_peer_url(first.url, first.tls, "n9", address)
    second.kill()
    second.address = address
    issue_etcd_certificate(second.layout, read_etcd_ca(second.layout), address, NOW_S)
    second.configure()
    second.start()
    wait_for(lambda: write(second, "/after"), "it takes writes at its new address")


def test_etcd_serves_a_renewed_certificate_without_a_restart(three: list[StoreMachine]) -> None:
    """Etcd reads it at each connection, so renewing it disturbs nobody."""
    first = three[0]
    found(first)
    before = shown_by(first)
    issue_etcd_certificate(first.layout, read_etcd_ca(first.layout), first.address, NOW_S)
    assert shown_by(first) != before
    wait_for(lambda: write(first, "/after"), "it takes writes with the new certificate")


def test_a_certificate_of_another_ca_is_rejected(three: list[StoreMachine], tmp_path: Path) -> None:
    """A certificate of another authority is of no use, neither to a client nor to a server."""
    first, second, _ = three
    found(first)
    cluster = add_etcd_learner(first.url, second.tls, "n2", second.address)
    with machines(tmp_path / "other", 1) as (stranger,):
        assert not write(first, "/stranger", stranger.tls)
        issue_etcd_certificate(
            second.layout, CaBundle(CertificateAuthority.new(NOW_S)), second.address, NOW_S
        )
        second.configure(cluster)
        second.start()
        wait_for(lambda: "rejected connection" in first.log.read_text(), "it is turned away")
        assert members_of(first)[""].is_learner


def _peer(machine: StoreMachine) -> str:
    return f"https://{machine.address}:7405"
