"""Nobody gains rights by changing or entering a container that has Docker's socket."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.access.identity import Identity, IdentityKind
from dray.cluster.docker_sockets import Access
from dray.errors import PermissionDenied, ResourceExhausted
from dray.model import Mount, MountKind, SocketUser
from dray.scheduler.access.core.permissions import Caller
from dray.scheduler.access.core.task_rights import (
    assign_socket_users,
    check_may_enter,
    decide_engine_access,
    resolve_task_caller,
)
from dray.views import EngineAccess, Role, User
from tests.support.builders import a_container, a_record, a_service, a_snapshot, a_task, task_id

ADMIN, ADMIN_2 = User("root", Role.ADMIN), User("root2", Role.ADMIN)
DEPLOYER = User("dev", Role.DEPLOYER, ("shop",))
WIDE = User("all", Role.DEPLOYER, ("*",))
WITH_BLOG = User("blogger", Role.DEPLOYER, ("blog", "shop", "wiki"))
WITH_BANK = User("banker", Role.DEPLOYER, ("bank", "shop", "wiki"))
TENANT = User("tina", Role.TENANT, ("shop",))
STRANGER = User("stan", Role.TENANT, ("bank",))
WRITABLE, READ_ONLY = Access(is_read_only=False), Access(is_read_only=True)


def build_store(*users, records=(), tasks=None):
    """Return a snapshot with these users."""
    return replace(a_snapshot(records, tasks), users={user.name: user for user in users})


def build_record(by="", *, read_only=False, engine_socket=False):
    """Return a revision of shop/web that mounts Docker's socket."""
    path = "/var/run/docker.sock"
    mounts = (Mount(MountKind.BIND, path, path, read_only=read_only),)
    container = replace(a_container(), mounts=mounts, engine_socket=engine_socket)
    return replace(a_record(a_service(container=container)), by=by)


def deploy(*writers, record=None, users=None, **options):
    """Return the revision after each writer has changed the service in turn."""
    store = build_store(*(users or writers))
    for writer in writers:
        record = assign_socket_users(store, build_record(writer.name, **options), [record], None)
    return record


def list_names(record):
    """Return the names of a revision's socket users."""
    return [entry.name for entry in record.socket_users]


def resolve(record, *users):
    """Return the user as whom a task of a revision calls."""
    caller = resolve_task_caller(build_store(*users), record, WRITABLE)
    assert caller.task_access == WRITABLE
    assert caller.identity == Identity(IdentityKind.USER, caller.user.name)
    return caller.user


def test_deployers_are_recorded_only_for_services_that_mount_the_docker_socket():
    """With their roles, which are needed after they have been removed."""
    for record in (build_record(), replace(a_record(), by="root")):
        assert assign_socket_users(build_store(ADMIN), record, [], None) == record
    assert deploy(ADMIN).socket_users == (SocketUser("root", is_admin=True, is_tenant=False),)
    assert deploy(TENANT).socket_users == (SocketUser("tina", is_admin=False, is_tenant=True),)
    assert deploy(DEPLOYER).socket_users == (SocketUser("dev", is_admin=False, is_tenant=False),)


@pytest.mark.parametrize(
    ("writers", "names"),
    [
        ((ADMIN, DEPLOYER), ["dev"]),
        ((DEPLOYER, ADMIN), ["dev"]),
        ((TENANT, WIDE), ["tina"]),
        ((ADMIN, ADMIN_2), ["root2"]),
        ((WITH_BLOG, WITH_BANK), ["blogger", "banker"]),
        ((WITH_BLOG, WITH_BANK, ADMIN), ["blogger", "banker"]),
        ((WITH_BLOG, WITH_BANK, DEPLOYER), ["dev"]),
    ],
)
def test_redeploying_by_a_more_privileged_user_never_raises_a_services_rights(writers, names):
    """An earlier writer may have left code in it."""
    assert list_names(deploy(*writers)) == names


def test_the_author_of_a_legacy_revision_becomes_a_socket_user():
    """It stores no socket users. A writer who was removed meanwhile replaces nobody."""
    old = build_record("dev")
    assert list_names(deploy(ADMIN, record=old, users=[ADMIN, DEPLOYER])) == ["dev"]
    assert list_names(deploy(ADMIN, record=old, users=[DEPLOYER])) == ["dev", "root"]
    assert list_names(deploy(ADMIN, record=build_record())) == ["root"]


@pytest.mark.parametrize(
    ("former", "writer", "options", "is_replaced"),
    [
        (ADMIN, ADMIN_2, {}, True),
        (DEPLOYER, WIDE, {}, True),
        (DEPLOYER, ADMIN, {}, False),
        (DEPLOYER, ADMIN, {"read_only": True}, True),
        (DEPLOYER, ADMIN, {"engine_socket": True}, True),
        (TENANT, replace(TENANT, name="tom"), {}, True),
        (TENANT, DEPLOYER, {}, False),
    ],
)
def test_a_departed_socket_user_is_not_replaced_by_a_higher_role(
    former, writer, options, is_replaced
):
    """Whether the user was removed, or has lost the project."""
    record = deploy(former, **options)
    for users in ([writer], [writer, User(former.name, Role.DEPLOYER, ("bank",))]):
        names = list_names(deploy(writer, record=record, users=users, **options))
        assert names[0] == (writer if is_replaced else former).name


def test_services_created_by_a_task_inherit_its_socket_users():
    """Otherwise it could create one with more rights than it has."""
    parent = deploy(WITH_BLOG, WITH_BANK)
    store = build_store(WITH_BLOG, WITH_BANK, records=[parent], tasks={1: [a_task(1)]})
    child = build_record("banker")
    assert list_names(assign_socket_users(store, child, [], task_id(1))) == ["blogger", "banker"]
    assert list_names(assign_socket_users(store, child, [], task_id(2))) == ["banker"]


def test_more_than_100_socket_users_on_a_service_are_refused():
    """None is dropped, as that would raise the service's rights."""
    users = [User(f"u{n}", Role.DEPLOYER, ("shop", f"p{n}")) for n in range(101)]
    record = replace(build_record(), socket_users=tuple(SocketUser(u.name) for u in users[:99]))
    record = deploy(users[99], record=record, users=users)
    with pytest.raises(ResourceExhausted):
        deploy(users[100], record=record, users=users)


def test_a_task_has_only_the_rights_that_all_its_users_have_now():
    """Their rights are looked up at each call."""
    assert resolve(deploy(ADMIN), ADMIN, DEPLOYER, STRANGER) == ADMIN
    record = deploy(WITH_BLOG, WITH_BANK)
    assert resolve(record, WITH_BLOG, WITH_BANK) == replace(WITH_BANK, projects=("shop", "wiki"))
    assert resolve(record, WITH_BLOG, replace(ADMIN, name="banker")) == WITH_BLOG
    assert resolve(record, WITH_BLOG, replace(WIDE, name="banker")) == WITH_BLOG


def test_users_with_overlapping_project_patterns_leave_a_task_its_own_project():
    """Although neither pattern covers the other."""
    users = (replace(WITH_BLOG, projects=("sh*",)), replace(WITH_BANK, projects=("*op",)))
    assert resolve(deploy(*users), *users).projects == ("shop",)


def test_a_task_becomes_a_viewer_or_is_denied_when_its_user_loses_the_project():
    """It becomes a viewer, except that of a tenant, who never saw the other projects."""
    caller = resolve_task_caller(build_store(ADMIN), deploy(DEPLOYER), WRITABLE)
    assert caller == Caller(Identity(IdentityKind.USER, "dev"), None, WRITABLE)
    moved = replace(DEPLOYER, projects=("bank",))
    assert resolve(deploy(DEPLOYER), moved) == User("dev", Role.VIEWER)
    assert resolve(build_record(), ADMIN) == User("", Role.VIEWER)
    with pytest.raises(PermissionDenied, match="no longer has its project"):
        resolve(deploy(TENANT), replace(TENANT, projects=("bank",)))


def test_a_task_in_a_tenants_project_has_the_tenants_rights():
    """The tenant reaches it through volumes and images, whoever deployed it."""
    other = User("tom", Role.TENANT, ("shop", "bank"))
    third = User("tim", Role.TENANT, ("shop", "blog"))
    assert resolve(deploy(ADMIN), ADMIN, TENANT, other) == TENANT
    with pytest.raises(PermissionDenied, match="different rights share shop/web"):
        resolve(deploy(ADMIN), ADMIN, other, third)


@pytest.mark.parametrize(
    ("record", "name", "is_allowed"),
    [
        (build_record("root"), "dev", False),
        (build_record("all"), "dev", False),
        (build_record("dev"), "all", True),
        (build_record("removed"), "dev", False),
        (build_record("removed"), "root", True),
        (build_record("root"), "", True),
        (build_record("root", read_only=True), "dev", True),
        (build_record("root", read_only=True), "tina", False),
        (build_record(), "dev", True),
        (build_record(), "tina", False),
        (build_record("tina"), "tina", True),
        (replace(a_record(), by="root"), "tina", True),
        (
            replace(build_record(), socket_users=(SocketUser("root"), SocketUser("dev"))),
            "dev",
            True,
        ),
    ],
)
def test_a_user_cannot_exec_into_a_container_with_more_rights(record, name, is_allowed):
    """For a tenant, even reading the cluster is more."""
    store = build_store(ADMIN, DEPLOYER, WIDE, TENANT)
    if is_allowed:
        check_may_enter(store, record, name)
    else:
        with pytest.raises(PermissionDenied, match="shop/web has Docker's socket"):
            check_may_enter(store, record, name)


@pytest.mark.parametrize(
    ("user", "task_access", "expected"),
    [
        (None, None, EngineAccess.FULL),
        (ADMIN, None, EngineAccess.FULL),
        (DEPLOYER, WRITABLE, EngineAccess.FULL),
        (User("", Role.VIEWER), WRITABLE, EngineAccess.FULL),
        (ADMIN, READ_ONLY, EngineAccess.READ),
        (User("vic", Role.VIEWER), None, EngineAccess.READ),
        (User("otto", Role.OPERATOR), None, EngineAccess.READ),
        (TENANT, READ_ONLY, EngineAccess.NONE),
    ],
)
def test_engine_access_depends_on_the_callers_role_and_socket_mount_mode(
    user, task_access, expected
):
    """Control of the engine is root on the node; a task of an older version keeps it."""
    assert decide_engine_access(Caller(None, user, task_access)) is expected


def test_a_legacy_revisions_task_has_its_authors_rights():
    """It stores no socket users."""
    assert resolve(build_record("dev"), ADMIN, DEPLOYER) == DEPLOYER


def test_a_tenant_cannot_exec_into_a_more_privileged_tenants_container():
    """It could deploy a privileged container through the socket."""
    trusted = replace(TENANT, name="tom", allowed=("privileged",))
    store = build_store(TENANT, trusted)
    check_may_enter(store, build_record("tina"), "tom")
    with pytest.raises(PermissionDenied):
        check_may_enter(store, build_record("tom"), "tina")
