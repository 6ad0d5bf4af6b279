"""A manager's etcd leaves the others only if they can do without it."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from dray.host.layout import HostLayout
from dray.host.leaving import LastManager
from dray.host.store.departure import LocalEtcdMember, find_local_etcd_member
from dray.host.store.members import add_etcd_learner, promote_member
from tests.integration.store.etcd_host import StoreMachine, machines


def server_of(machine: StoreMachine, managers: list[StoreMachine]) -> LocalEtcdMember:
    """Return a machine's etcd as `dray leave` finds it."""
    found = find_local_etcd_member(machine.layout, [each.address for each in managers])
    assert found is not None
    return found


def obstacle(machine: StoreMachine, managers: list[StoreMachine]) -> str:
    """Return why a machine had better stay."""
    return asyncio.run(server_of(machine, managers).describe_quorum_risk())


def test_a_manager_can_leave_etcd_unless_it_is_needed_or_the_last(tmp_path: Path) -> None:
    """Whom the others need stays, and so does the last one; leaving twice is no mistake."""
    assert find_local_etcd_member(HostLayout(tmp_path), []) is None
    with machines(tmp_path, 2) as managers:
        first, second = managers
        first.configure()
        first.start()
        assert "only manager" in obstacle(first, managers[:1])
        with pytest.raises(LastManager, match="only manager"):
            asyncio.run(server_of(first, managers[:1]).leave())

        second.configure(add_etcd_learner(first.url, second.tls, second.name, second.address))
        second.start()
        promote_member(first.url, second.tls, second.address)
        assert obstacle(second, managers) == ""
        asyncio.run(server_of(second, managers).leave())
        asyncio.run(server_of(second, managers).leave())
        assert obstacle(second, managers) == ""
        first.kill()
        assert "cannot tell whether" in obstacle(first, managers)
