"""Each kind of caller may make the calls that its role needs, and no others."""

from __future__ import annotations

from dataclasses import replace
from unittest.mock import Mock

import pytest

from dray.access.identity import Identity, IdentityKind
from dray.api.v1 import cluster_pb2
from dray.cluster.docker_sockets import Access
from dray.errors import PermissionDenied
from dray.scheduler.access.core.permissions import (
    Caller,
    Right,
    Rule,
    authorize,
    may_change,
    may_see,
)
from dray.scheduler.api.service import add_cluster_service
from dray.scheduler.features.ingress.feature import INGRESS
from dray.scheduler.server import FEATURES
from dray.views import Role, User
from tests.support.rpcs import RIGHT_BY_RPC, RPC_BY_NAME

RPCS = frozenset(cluster_pb2.DESCRIPTOR.services_by_name["ClusterService"].methods_by_name)
JOINING = {"Join", "ExchangeDeployKey", "StartWebLogin", "CreateWebSession"}
SESSIONS = {"CreateWebLink", "GetWebSession", "RemoveWebSessions"}
MEMBERS = {"GetClusterInfo", "IssueNodeLogin", "ListUsers", "RenewCertificate"}


def log_in(role, projects=("shop*",), name="ann", **fields):
    """Return a user as a caller."""
    return Caller(Identity(IdentityKind.USER, name), User(name, role, projects), **fields)


def find_refusal(caller, method, project="shop", node=""):
    """Return why a call is refused; None: it is allowed."""
    try:
        RPC_BY_NAME[method].authorize(caller, project, node)
    except PermissionDenied as error:
        return error
    return None


def list_allowed(caller, project="shop", node=""):
    """Return all RPCs that a caller may call."""
    return {method for method in RPCS if find_refusal(caller, method, project, node) is None}


def test_a_scheduler_starts_only_if_each_rpc_is_declared_once():
    """A forgotten RPC must not be open, and a second declaration must not replace a right."""
    assert set(RIGHT_BY_RPC) == RPCS
    others = [feature for feature in FEATURES if feature is not INGRESS]
    with pytest.raises(AssertionError, match="a right for AddDnsNames, GetIngress, ListDnsNames"):
        add_cluster_service(Mock(), Mock(features=others))
    with pytest.raises(AssertionError, match="AddDnsNames is declared twice"):
        add_cluster_service(Mock(), Mock(features=[*FEATURES, INGRESS]))


@pytest.mark.parametrize(
    ("method", "roles"),
    [
        ("ListTasks", "ADMIN OPERATOR DEPLOYER VIEWER TENANT"),
        ("ListUsers", "ADMIN OPERATOR DEPLOYER VIEWER TENANT"),
        ("ListMembers", "ADMIN OPERATOR DEPLOYER VIEWER"),
        ("Exec", "ADMIN DEPLOYER TENANT"),
        ("RemoveNode", "ADMIN OPERATOR"),
        ("SetUser", "ADMIN"),
        ("Join", ""),
    ],
)
def test_sample_rpcs_are_allowed_for_exactly_the_expected_roles(method, roles):
    """One call of each right."""
    assert [role.name for role in Role if not find_refusal(log_in(role), method)] == roles.split()


def test_schedulers_and_clusters_without_a_ca_are_unrestricted():
    """A scheduler forwards only calls that it has authorized."""
    assert list_allowed(Caller()) == RPCS
    assert list_allowed(Caller(Identity(IdentityKind.SCHEDULER, "s1"))) == RPCS


def test_a_join_token_may_call_only_the_join_rpcs():
    """A member that tries to join gets another reason."""
    token = Caller(Identity(IdentityKind.TOKEN, "t1"))
    assert list_allowed(token) == JOINING
    assert "only be used to join" in str(find_refusal(token, "ListTasks"))
    assert "already joined" in str(find_refusal(log_in(Role.ADMIN), "Join"))


def test_a_node_can_update_and_remove_only_itself():
    """A compromised worker gains nothing from the API."""
    node = Caller(Identity(IdentityKind.NODE, "n1"))
    anywhere = {*MEMBERS, "DownloadBundle"}
    assert list_allowed(node, node="n2") == list_allowed(node) == anywhere
    leaving = {"GetNode", "ListTasks", "UpdateNode", "RemoveNode"}
    assert list_allowed(node, node="n1") == anywhere | leaving


def test_a_removed_user_is_denied_every_rpc():
    """Although the certificate is still valid."""
    assert not list_allowed(replace(log_in(Role.ADMIN), user=None))


def test_a_deploy_key_cannot_create_users_keys_tokens_or_certificates():
    """Even if its user is an admin."""
    allowed = list_allowed(log_in(Role.ADMIN, key_login={"deploy_key": "k1"}))
    assert allowed >= {"ApplyProject", "ListTasks", "UpdateNode"}
    assert not allowed & {
        "SetUser",
        "CreateDeployKey",
        "RenewCertificate",
        "CreateToken",
        "SetSync",
        "CreateWebLink",
    }


def test_a_task_may_call_only_the_write_rpcs_that_the_docker_api_needs():
    """None with `:ro`, or if nobody is known to have deployed it."""
    reads = list_allowed(log_in(Role.VIEWER)) - (MEMBERS - {"GetClusterInfo"}) - SESSIONS
    task = log_in(Role.ADMIN, task_access=Access(is_read_only=False))
    assert list_allowed(task) == reads | {
        *("ApplyProject", "ApplyLargeProject", "RemoveProject", "GetConfig"),
        *("ScaleServices", "RevertService", "UpdateNode", "RemoveNode", "RemoveKeptSecret"),
    }
    assert list_allowed(replace(task, task_access=Access(is_read_only=True))) == reads
    assert list_allowed(replace(task, user=User("", Role.ADMIN))) == reads


def test_a_deployer_sees_all_projects_and_changes_its_own():
    """A write that names no project is refused, unless it is authorized later or about images."""
    deployer, reads = log_in(Role.DEPLOYER), list_allowed(log_in(Role.VIEWER))
    assert list_allowed(deployer, "bank") == reads
    projectless = {"ApplyCompose", "UpdateIngress", "LoadImage", "FetchImage", "InspectImages"}
    assert list_allowed(deployer, "") == reads | projectless
    assert "may not change the project bank" in str(find_refusal(deployer, "Exec", "bank"))


def test_a_tenant_sees_only_its_own_projects():
    """Lists are allowed, because their responses are filtered."""
    tenant = log_in(Role.TENANT, ("blog", "shop*"))
    assert not list_allowed(tenant, "bank")
    assert not list_allowed(tenant, "Shop")
    assert list_allowed(tenant, "shop-test") == list_allowed(tenant, "blog") >= {"Exec", "GetTask"}
    assert not find_refusal(tenant, "ListProjects", "")
    assert "may not see the project bank" in str(find_refusal(tenant, "GetProject", "bank"))


@pytest.mark.parametrize("project", ["dray-ingress", "no-stack", "node"])
def test_a_tenants_wildcard_does_not_grant_shared_projects(project):
    """No pattern grants them."""
    users = [User("ann", role, ("*",)) for role in Role]
    assert [user.role for user in users if may_change(user, project)] == [Role.ADMIN, Role.DEPLOYER]
    assert [user.role for user in users if not may_see(user, project)] == [Role.TENANT]


def test_a_refusal_names_the_permitted_roles():
    """So that the user knows whom to ask."""
    error = find_refusal(log_in(Role.VIEWER), "RemoveNode")
    assert "ann is a viewer" in str(error)
    assert error.hint.endswith(": admin, operator")
    assert "ann is an operator" in str(find_refusal(log_in(Role.OPERATOR), "Exec"))


def test_an_admin_may_enter_a_task_of_any_project():
    """The call names only the task, which would not suffice for a deployer."""
    admin = Caller(Identity(IdentityKind.USER, "root"), User("root", Role.ADMIN))
    authorize(admin, Right.DEPLOY, Rule.NONE, "")
    deployer = Caller(Identity(IdentityKind.USER, "ci"), User("ci", Role.DEPLOYER, ("*",)))
    with pytest.raises(PermissionDenied):
        authorize(deployer, Right.DEPLOY, Rule.NONE, "")
