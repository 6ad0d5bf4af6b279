"""Quotas limit the total resources of a user's projects."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

import pytest

from dray.errors import InvalidRequest, ResourceExhausted
from dray.model import (
    Availability,
    ConstraintOp,
    Placement,
    PlacementConstraint,
    ProjectSpec,
    ResourceLimits,
    ServiceMode,
    ServiceModeKind,
    ServiceSpec,
    StoreRevision,
    Taint,
    TaintEffect,
)
from dray.names import RequestId
from dray.scheduler.commands.core.draft import WriteContext
from dray.scheduler.commands.core.projects import scale_services
from dray.scheduler.commands.core.rules.quotas import check_quota
from dray.scheduler.features.credentials.core.users import set_user
from dray.scheduler.store.core.keys import user_key
from dray.scheduler.store.core.records import ProjectRecord
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.interface import Compare, CompareField
from dray.views import Quota, Role, User
from tests.support.builders import (
    GIB,
    a_container,
    a_node,
    a_record,
    a_service,
    a_snapshot,
    an_id,
    reserving,
)

CALL = WriteContext(RequestId(an_id(1)), 5.0)
ONE = reserving(1, 1)
NODES = (
    a_node(1, labels={"disk": "ssd"}, is_manager=True),
    a_node(2, labels={"disk": "ssd"}, availability=Availability.DRAIN),
    a_node(3),
    a_node(4, taints=(Taint("gpu", "", TaintEffect.NO_SCHEDULE),)),
)


def dan(
    cpus: float | None = None, memory_gib: float | None = None, replicas: int | None = None
) -> User:
    """Return a deployer with a quota."""
    quota = Quota(
        None if cpus is None else int(cpus * 1000),
        None if memory_gib is None else int(memory_gib * GIB),
        replicas,
    )
    return User("dan", Role.DEPLOYER, ("shop*",), quota=quota)


def stored(**projects: Iterable[ServiceSpec]) -> Snapshot:
    """Return a store with these projects; `_` in a name stands for `-`."""
    return a_snapshot(
        [
            a_record(spec, project=name.replace("_", "-"))
            for name, services in projects.items()
            for spec in services
        ],
        nodes=NODES,
    )


def web(replicas: int) -> list[ServiceSpec]:
    """Return a service whose replicas reserve a CPU and 1 GiB each."""
    return [a_service(replicas=replicas, reservations=ONE)]


@pytest.mark.parametrize(
    ("user", "before", "after", "takes"),
    [
        (None, 1, 99, False),
        (User("dan", Role.DEPLOYER, ("shop",)), 1, 99, False),
        (User("root", Role.ADMIN), 1, 99, False),
        (dan(cpus=8), 3, 6, True),
        (dan(8, 8, 8), 3, 6, True),
        (dan(cpus=8), 3, 3, False),
        (dan(cpus=8), 3, 1, False),
        (dan(cpus=1), 6, 5, False),
        (dan(cpus=1), 6, 6, False),
        (dan(replicas=0), 6, 0, False),
    ],
    ids=[
        "nobody known",
        "no quota",
        "an admin",
        "to the last CPU",
        "to the last of all",
        "the same again",
        "less",
        "less, still above",
        "the same, above",
        "nothing left",
    ],
)
def test_a_change_within_the_quota_is_allowed(
    user: User | None, before: int, after: int, takes: bool
) -> None:
    """The user has another project with 2 replicas; those of others do not count."""
    others = {"shop_test": web(2), "bank": web(50)}
    old, new = stored(shop=web(before), **others), stored(shop=web(after), **others)
    assert check_quota(old, new, "shop", user) is takes


@pytest.mark.parametrize(
    ("user", "before", "after", "message"),
    [
        (
            dan(cpus=7.5),
            3,
            6,
            "CPUs: 5 of 7.5 in use (3 by project shop), 3 more needed",
        ),
        (
            dan(8, 7, 7),
            1,
            6,
            "memory: 3GiB of 7GiB in use (2GiB by project shop-test), 5GiB more needed; "
            "replicas: 3 of 7 in use (2 by project shop-test), 5 more needed",
        ),
        (
            dan(cpus=1),
            6,
            7,
            "CPUs: 8 of 1 in use (6 by project shop), 1 more needed",
        ),
        (
            User("dan", Role.ADMIN, quota=Quota(replicas=53)),
            1,
            2,
            "replicas: 53 of 53 in use (50 by project bank), 1 more needed",
        ),
    ],
    ids=["one bound", "two of three", "above already", "an admin's are all projects"],
)
def test_a_change_over_the_quota_is_refused_with_the_figures(
    user: User, before: int, after: int, message: str
) -> None:
    """The message has what is allowed, used, asked for, and who uses most."""
    others = {"shop_test": web(2), "bank": web(50)}
    old, new = stored(shop=web(before), **others), stored(shop=web(after), **others)
    with pytest.raises(ResourceExhausted) as refused:
        check_quota(old, new, "shop", user)
    assert refused.value.message == f"this exceeds the quota of dan. {message}"


def test_a_first_project_over_quota_gets_a_hint_to_raise_it() -> None:
    """Nobody uses most; the hint is the command that would allow it."""
    with pytest.raises(ResourceExhausted) as refused:
        check_quota(stored(), stored(shop=web(3)), "shop", dan(2, 2))
    assert "CPUs: 0 of 2 in use, 3 more needed" in refused.value.message
    assert "`dray user set dan --cpus 3 --memory 3GiB`" in refused.value.hint


def test_only_a_scale_up_guards_its_transaction_with_the_users_record() -> None:
    """What takes some of the quota holds only if its user has taken nothing since; others wait."""
    record = ProjectRecord(ProjectSpec("shop"))
    key = user_key("dan")
    store = replace(
        stored(shop=web(3)),
        projects={"shop": record},
        users={"dan": dan(cpus=8)},
        mod_revisions={key: StoreRevision(7)},
    )
    call = replace(CALL, user="dan")
    guard = Compare(key, CompareField.MOD_REVISION, StoreRevision(7))
    more = scale_services(store, "shop", {"web": 4}, call)
    assert guard in more.compares
    assert key in {each.key for each in more.operations}
    less = scale_services(store, "shop", {"web": 2}, call)
    assert guard not in less.compares
    assert key not in {each.key for each in less.operations}


def constrained(key: str, value: str) -> Placement:
    """Return a placement with one constraint."""
    return Placement((PlacementConstraint(key, ConstraintOp.EQUAL, value),))


EVERYWHERE = ServiceMode(ServiceModeKind.GLOBAL, 0)


@pytest.mark.parametrize(
    ("service", "cpus", "replicas"),
    [
        (a_service(replicas=3, reservations=reserving(0.5)), 1.5, 3),
        (a_service(replicas=3), 0, 3),
        (
            a_service(container=replace(a_container(), limits=ResourceLimits(cpu_millis=4_000))),
            0,
            1,
        ),
        (a_service(mode=EVERYWHERE, reservations=ONE), 3, 3),
        (
            a_service(
                mode=EVERYWHERE, reservations=ONE, placement=constrained("node.labels.disk", "ssd")
            ),
            2,
            2,
        ),
        (
            a_service(
                mode=EVERYWHERE, reservations=ONE, placement=constrained("node.role", "manager")
            ),
            1,
            1,
        ),
        (
            a_service(
                mode=EVERYWHERE, reservations=ONE, placement=constrained("node.ip", "10.0.0.1")
            ),
            3,
            3,
        ),
        (
            a_service(mode=ServiceMode(ServiceModeKind.REPLICATED_JOB, 9), reservations=ONE),
            9,
            9,
        ),
        (
            a_service(mode=ServiceMode(ServiceModeKind.REPLICATED_JOB, 9, 2), reservations=ONE),
            2,
            2,
        ),
    ],
    ids=[
        "times replicas",
        "nothing reserved",
        "only a limit",
        "on every node but the tainted one",
        "on nodes with a label",
        "on managers",
        "by what only nodes know",
        "a job",
        "a job, two at once",
    ],
)
def test_quota_usage_counts_a_services_replicas_and_reserved_cpus_exactly(
    service: ServiceSpec, cpus: float, replicas: int
) -> None:
    """It fits exactly, and not into one replica or CPU less."""
    old, new = stored(), stored(shop=[service])
    assert check_quota(old, new, "shop", dan(cpus, replicas=replicas))
    with pytest.raises(ResourceExhausted, match=f"{replicas} more"):
        check_quota(old, new, "shop", dan(replicas=replicas - 1))
    if cpus:
        with pytest.raises(ResourceExhausted, match="CPUs"):
            check_quota(old, new, "shop", dan(cpus - 0.001))


FULL = Quota(8_000, 16 * GIB, 40)


@pytest.mark.parametrize(
    ("before", "role", "given", "after"),
    [
        (None, Role.DEPLOYER, FULL, FULL),
        (None, Role.ADMIN, FULL, FULL),
        (None, Role.DEPLOYER, None, None),
        (FULL, Role.DEPLOYER, Quota(replicas=0), Quota(replicas=0)),
        (FULL, Role.DEPLOYER, None, FULL),
        (FULL, Role.DEPLOYER, Quota(), None),
        (FULL, Role.ADMIN, None, None),
        (FULL, Role.VIEWER, None, None),
    ],
    ids=[
        "given",
        "an admin's",
        "none",
        "changed",
        "an older client keeps it",
        "taken away",
        "a new admin has none",
        "a viewer needs none",
    ],
)
def test_set_user_stores_the_resulting_quota_on_the_user_record(
    before: Quota | None, role: Role, given: Quota | None, after: Quota | None
) -> None:
    """It belongs to the user's record, and to their role."""
    known = User("dan", Role.DEPLOYER, ("shop",), quota=before)
    snapshot = replace(a_snapshot(), users={"dan": known})
    projects = ("shop",) if role is Role.DEPLOYER else ()
    draft = set_user(snapshot, User("dan", role, projects, quota=given), CALL)
    assert draft.snapshot_after.users["dan"].quota == after


@pytest.mark.parametrize(
    ("role", "quota"), [(Role.VIEWER, FULL), (Role.OPERATOR, FULL), (Role.ADMIN, Quota(-1))]
)
def test_a_negative_quota_or_one_for_a_viewer_or_operator_is_refused(
    role: Role, quota: Quota
) -> None:
    """It is refused, not stored."""
    with pytest.raises(InvalidRequest, match="quota"):
        set_user(a_snapshot(), User("dan", role, quota=quota), CALL)
