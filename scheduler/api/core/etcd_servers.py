"""Reports the health of etcd's servers: their own answers, and what is observed beside them.

A server whose disk is full exits, so it cannot say why it is silent: the node on its machine can.
Whether it was saved is known to the scheduler there.
"""

from __future__ import annotations

from typing import Final

from dray.addresses import is_ip, is_loopback
from dray.etcd_folders import ETCD_FOLDER, OWN_FOLDER
from dray.model import FaultKind, NodeCondition
from dray.scheduler.api.core.state import State
from dray.scheduler.planning.reconcile import NodeObservation
from dray.scheduler.store.interface import StoreMember, StoreStatus
from dray.views import EtcdStatus

__all__ = ["etcd_disk_text", "etcd_statuses"]

_FULL: Final = FaultKind.DISK_FULL
_NO_LEADER: Final = "it has no leader: more than half of the servers must run and reach each other"


def etcd_disk_text(where: str, *, is_own: bool) -> str:
    """Return what people are told of a full disk under an etcd.

    Args:
        where: Name of the machine.
        is_own: Whether dray runs etcd; its data is in another folder then.
    """
    folder = OWN_FOLDER if is_own else ETCD_FOLDER
    return f"disk full on {where}: etcd goes on by itself once {folder} has room"


def etcd_statuses(
    store: StoreStatus, state: State, here: str, full_here: str, *, is_own: bool = False
) -> tuple[EtcdStatus, ...]:
    """Return one status a server.

    Args:
        store: What the servers answered this scheduler.
        state: Where nodes are known from; without the leader's memory none is.
        here: Host of this scheduler, which is what a loopback address means; empty: not known.
        full_here: Name of this machine if the disk of an etcd on it is full. Where all of etcd is
            away nobody leads, and only this is known.
        is_own: Whether dray runs etcd.
    """
    return tuple(
        _status(
            member,
            _disk_problem(member, state, here, full_here, is_own=is_own),
            _backup_problem(member, state, here),
            store.revision,
            is_own=is_own,
        )
        for member in store.members
    )


def _status(
    member: StoreMember, disk_problem: str, backup_problem: str, revision: int, *, is_own: bool
) -> EtcdStatus:
    problems = [disk_problem] if disk_problem else []
    if member.problem:
        problems.append(member.problem.removeprefix(f"{member.address}: "))
        if not disk_problem:
            unit, folder = ("dray-etcd", OWN_FOLDER) if is_own else ("etcd", ETCD_FOLDER)
            problems.append(f"`journalctl -u {unit}` and `df {folder}` there tell more")
    if member.lacks_leader:
        problems.append(_NO_LEADER)
    problems += [_alarm_text(alarm, revision) for alarm in member.alarms]
    if backup_problem:
        problems.append(f"the last daily backup failed: {backup_problem}")
    return EtcdStatus(
        member.address,
        member.healthy and not member.lacks_leader and not member.alarms,
        member.is_leader,
        member.version,
        member.size_bytes,
        member.size_in_use_bytes,
        member.quota_bytes,
        tuple(problems),
    )


def _alarm_text(alarm: str, revision: int) -> str:
    """Return an alarm with the next step.

    The one about space is not disarmed from here. It stands until a defragmentation has made the
    file smaller, which stops each server for seconds and needs free disk: that is for people to
    start. Servers before 3.6 do not say their quota either, so nobody else knows when it is over.
    """
    if alarm != "NOSPACE":
        return f"etcd raises the alarm {alarm}: see `etcdctl alarm list`"
    return (
        "its database has reached its quota and takes no writes: run "
        f"`etcdctl compaction {revision}`, `etcdctl defrag --cluster --command-timeout=1m` and "
        "`etcdctl alarm disarm`"
    )


def _disk_problem(
    member: StoreMember, state: State, here: str, full_here: str, *, is_own: bool
) -> str:
    """Return that the disk under a server is full, as its machine says."""
    host = _host_of(member.address)
    is_here = is_loopback(host) or host == here
    name, node = _node_at(host, state)
    if node is None and is_here:
        name, node = _node_at(here, state)
    usage = node.usage if node else None
    if (is_here and full_here) or (usage is not None and usage.etcd_disk_full):
        where = name or (full_here if is_here else "") or host
        return etcd_disk_text(where, is_own=is_own)
    faults = [each.message for each in node.faults if each.kind is _FULL] if node else []
    return f"disk full on {name}: {faults[0]}" if faults and not member.healthy else ""


def _backup_problem(member: StoreMember, state: State, here: str) -> str:
    """Return why the scheduler on a server's machine could not save it; empty: it could."""
    host = _host_of(member.address)
    host = here if is_loopback(host) else host
    found = (
        each.backup_problem
        for each in state.snapshot.schedulers.values()
        if _host_of(each.address) == host
    )
    return next(found, "")


def _host_of(address: str) -> str:
    return address.rpartition(":")[0].strip("[]")


def _node_at(host: str, state: State) -> tuple[str, NodeObservation | None]:
    """Return name and observation of the node at an address or host name.

    What a node said that is lost now is old news.
    """
    label = "" if is_ip(host) else host.partition(".")[0]
    for node_id, node in state.memory.observed.nodes.items() if state.memory else ():
        record = state.snapshot.nodes.get(node_id)
        if record is None or node.info is None or node.condition is not NodeCondition.READY:
            continue
        if node.info.advertise_address == host or record.name == label:
            return record.name, node
    return "", None
