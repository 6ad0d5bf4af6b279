"""Which certificates a scheduler accepts on a connection that TLS has already admitted."""

from __future__ import annotations

from dataclasses import replace
from unittest.mock import Mock

import pytest

from dray.access.authority import CertificateAuthority, generate_private_key
from dray.access.certificate_info import read_ca_ids
from dray.access.identity import Identity, IdentityKind
from dray.access.key_proof import compute_key_digest
from dray.api.v1 import cluster_pb2
from dray.cluster.web import hash_secret
from dray.errors import PermissionDenied
from dray.model import Mount, MountKind
from dray.names import id_bytes
from dray.scheduler.access import callers
from dray.scheduler.access.callers import Authenticator
from dray.scheduler.access.core.deploy_keys import build_session_identity
from dray.scheduler.access.core.permissions import Caller
from dray.scheduler.store.core.records import (
    AuthorityRecord,
    DeployKeyRecord,
    SigningKey,
    TokenRecord,
)
from dray.scheduler.store.core.web_records import WebRecord, WebSessionRecord
from dray.views import DeployKey, JoinToken, LoginRenewal, Role, TokenKind, User, WebSession
from tests.support.builders import a_node, a_record, a_slot, a_snapshot, a_task, node_id, task_id
from tests.unit.scheduler.access.builders import build_service

NOW_S, VALID_S = 1_700_000_000.0, 100.0
CA, NEXT_CA, TOKEN_CA = (CertificateAuthority.new(NOW_S) for _ in range(3))
ANN = User("ann", Role.ADMIN)
AS_ANN, AS_NODE = Identity(IdentityKind.USER, "ann"), Identity(IdentityKind.NODE, node_id(1))


class Scheduler:
    """An authenticator, with a store and a clock that tests change."""

    def __init__(self, *, has_authority=True):
        self.now_s = NOW_S
        self.snapshot = replace(
            a_snapshot(nodes=[a_node(1)]),
            authority=AuthorityRecord((SigningKey(CA.pem),)),
            users={"ann": ANN},
            tokens={"t1": TokenRecord(JoinToken("t1", TokenKind.WORKER), TOKEN_CA.pem)},
            deploy_keys={"k1": DeployKeyRecord(DeployKey("k1", "ann"), NEXT_CA.pem)},
        )
        clock = Mock(unix_s=lambda: self.now_s)
        self.callers = Authenticator(
            lambda: self.snapshot, has_authority=has_authority, clock=clock
        )

    def store(self, **changes):
        """Change the store."""
        self.snapshot = replace(self.snapshot, **changes)

    def authenticate(self, certificate):
        """Return the caller of a connection with this certificate."""
        return self.callers.authenticate(connect(certificate))

    def call(self, certificate, **header):
        """Return the caller of a request with this header, and the caller that it then names."""
        request = cluster_pb2.ListNodesRequest(header=header)
        caller = self.callers.authenticate_request(request, connect(certificate))
        return caller, request.header.caller


def connect(certificate):
    """Return the context of a call."""
    return Mock(auth_context=lambda: {"x509_pem_cert": [certificate]})


def issue(identity, authority=CA):
    """Return a certificate for a new key."""
    key = generate_private_key().public_key()
    return authority.issue_certificate(key, identity, NOW_S, valid_s=VALID_S)


def renew(certificate, authority, expires_s=2 * NOW_S):
    """Return the users after ann has renewed a certificate for its key."""
    [ca_id] = read_ca_ids(authority.pem)
    renewal = LoginRenewal(compute_key_digest(certificate), ca_id, expires_s)
    return {"ann": replace(ANN, renewals=(renewal,))}


def test_each_kind_of_certificate_gives_its_own_caller():
    """A node is no user, even if a user has its name."""
    scheduler, namesake = Scheduler(), Identity(IdentityKind.NODE, "ann")
    assert scheduler.authenticate(issue(AS_ANN)) == Caller(AS_ANN, ANN)
    assert scheduler.authenticate(issue(namesake)) == Caller(namesake)
    assert scheduler.authenticate(issue(build_session_identity("k1", {}))) == Caller(
        AS_ANN, ANN, key_login={"deploy_key": "k1"}
    )


def test_the_holder_of_a_token_is_that_token_whatever_name_it_gives_itself():
    """It signs its own certificate."""
    caller = Scheduler().authenticate(issue(AS_ANN, TOKEN_CA))
    assert caller == Caller(Identity(IdentityKind.TOKEN, "t1"))


@pytest.mark.parametrize("kind", ["token", "host", "other CA"])
def test_other_certificates_are_refused(kind):
    """The cluster's CA also signs for web servers, and no token is its own."""
    key = generate_private_key().public_key()
    certificate = {
        "token": issue(Identity(IdentityKind.TOKEN, "t1")),
        "host": CA.issue_host_certificate(key, "shop.test", NOW_S),
        "other CA": issue(AS_ANN, CertificateAuthority.new(NOW_S)),
    }[kind]
    with pytest.raises(PermissionDenied):
        Scheduler().authenticate(certificate)


def test_expiry_ends_a_users_connection_unless_the_key_has_a_new_certificate():
    """A node keeps its connection, so that one wrong clock does not disconnect the cluster."""
    scheduler, certificate = Scheduler(), issue(AS_ANN)
    scheduler.now_s += VALID_S + 1
    assert scheduler.authenticate(issue(AS_NODE)) == Caller(AS_NODE)
    with pytest.raises(PermissionDenied, match="expired"):
        scheduler.authenticate(certificate)
    scheduler.store(users=renew(certificate, CA))
    assert scheduler.authenticate(certificate).identity == AS_ANN


def test_a_retired_ca_ends_a_known_connection_unless_the_key_has_a_new_certificate():
    """That the certificate was verified before does not count."""
    scheduler, certificate = Scheduler(), issue(AS_ANN)
    scheduler.authenticate(certificate)
    scheduler.store(authority=AuthorityRecord((SigningKey(NEXT_CA.pem),)), deploy_keys={})
    with pytest.raises(PermissionDenied, match="no longer trusted"):
        scheduler.authenticate(certificate)
    scheduler.store(users=renew(certificate, NEXT_CA))
    assert scheduler.authenticate(certificate).identity == AS_ANN


def test_a_certificate_from_before_a_users_creation_is_refused():
    """It belongs to an earlier user of that name. A removed user has no record, so no rights."""
    scheduler, certificate = Scheduler(), issue(AS_ANN)
    scheduler.store(users={})
    assert scheduler.authenticate(certificate) == Caller(AS_ANN, None)
    scheduler.store(users={"ann": replace(ANN, valid_from_unix_s=NOW_S + 10)})
    with pytest.raises(PermissionDenied, match="no longer accepted"):
        scheduler.authenticate(certificate)


def test_signatures_are_verified_once_and_remembered_up_to_a_limit(monkeypatch):
    """Every call is authenticated, and the holder of a token can make any number of them."""
    monkeypatch.setattr(callers, "_CACHED_CERTIFICATES_MAX", 2)
    monkeypatch.setattr(callers, "verify_issuer", Mock(wraps=callers.verify_issuer))
    scheduler, counts = Scheduler(), []
    first, second, third = (issue(AS_ANN) for _ in range(3))
    for certificate in (first, second, first, third, first):
        scheduler.authenticate(certificate)
        counts.append(callers.verify_issuer.call_count)
    assert counts == [1, 2, 2, 3, 4]


def test_a_node_may_speak_only_for_itself_and_only_while_it_is_registered():
    """Its certificate outlives its record."""
    authenticator, context = Scheduler().callers, connect(issue(AS_NODE))
    authenticator.check_caller_is_node(context, node_id(1))
    authenticator.check_node_is_registered(node_id(1))
    with pytest.raises(PermissionDenied, match="not to node"):
        authenticator.check_caller_is_node(context, node_id(2))
    with pytest.raises(PermissionDenied, match="removed"):
        authenticator.check_node_is_registered(node_id(2))


def test_without_a_ca_every_caller_is_admitted():
    """New nodes register themselves there."""
    authenticator = Scheduler(has_authority=False).callers
    assert authenticator.authenticate(None) == Caller()
    authenticator.check_caller_is_node(None, node_id(2))
    authenticator.check_node_is_registered(node_id(2))


@pytest.mark.parametrize(
    "case", ["another key", "expired too", "of a retired CA", "user removed", "a node", "a host"]
)
def test_only_a_valid_renewal_of_a_users_own_key_keeps_a_connection(case):
    """Its first certificate is of a CA that has been retired since."""
    key = generate_private_key().public_key()
    certificate = {
        "a node": issue(Identity(IdentityKind.NODE, "ann")),
        "a host": CA.issue_host_certificate(key, "ann", NOW_S),
    }.get(case, issue(AS_ANN))
    users = {
        "another key": renew(issue(AS_ANN), NEXT_CA),
        "expired too": renew(certificate, NEXT_CA, NOW_S - 1),
        "of a retired CA": renew(certificate, CA),
        "user removed": {},
    }.get(case, renew(certificate, NEXT_CA))
    scheduler = Scheduler()
    scheduler.callers.issuer_ca_id(connect(certificate))
    scheduler.store(authority=AuthorityRecord((SigningKey(NEXT_CA.pem),)), users=users)
    with pytest.raises(PermissionDenied, match="no longer trusted"):
        scheduler.authenticate(certificate)


def test_no_renewal_counts_while_the_record_of_the_cas_is_missing():
    """It may be unreadable."""
    scheduler, certificate = Scheduler(), issue(AS_ANN)
    scheduler.authenticate(certificate)
    scheduler.store(authority=None, users=renew(certificate, CA))
    with pytest.raises(PermissionDenied):
        scheduler.authenticate(certificate)


# ---- what a request says about its caller

SOCKET = Mount(MountKind.BIND, "/var/run/docker.sock", "/var/run/docker.sock")


def run_tasks(scheduler):
    """Give n1 task 1, which has mounted Docker's socket, and task 2, which has not."""
    records = [a_record(build_service(mounts=(SOCKET,))), a_record(build_service("db"))]
    tasks = {1: [a_task(2, replace(a_slot(), service="db")), a_task(1)]}
    stored = a_snapshot(records, tasks, nodes=[a_node(2)])
    scheduler.store(services=stored.services, assignments=stored.assignments, nodes=stored.nodes)
    return scheduler


def test_only_a_scheduler_may_name_another_caller():
    """It has authorized the call that it forwards."""
    forwarder = issue(Identity(IdentityKind.SCHEDULER, node_id(1)))
    assert Scheduler().call(forwarder, caller="other")[1] == "other"
    assert Scheduler().call(issue(AS_ANN), caller="other")[1] == AS_ANN.uri()
    assert Scheduler(has_authority=False).call(b"", caller="other") == (Caller(), "")


def test_a_removed_node_may_make_no_call():
    """Its certificate is still valid."""
    assert Scheduler().call(issue(AS_NODE))[0] == Caller(AS_NODE)
    with pytest.raises(PermissionDenied, match="removed"):
        Scheduler().call(issue(Identity(IdentityKind.NODE, node_id(2))))


def test_only_a_node_calls_for_a_task():
    """Others stay themselves."""
    scheduler, for_task = run_tasks(Scheduler()), id_bytes(task_id(1))
    assert scheduler.call(issue(AS_NODE), for_task=for_task)[0].task_access is not None
    assert scheduler.call(issue(AS_ANN), for_task=for_task)[0] == Caller(AS_ANN, ANN)
    assert Scheduler(has_authority=False).call(b"", for_task=for_task)[0] == Caller()


@pytest.mark.parametrize(
    ("node", "task"), [(1, 2), (1, 3), (2, 1)], ids=["no socket", "unknown", "of another node"]
)
def test_a_node_calls_only_for_its_own_tasks_that_have_dockers_socket(node, task):
    """It would otherwise get the rights of any user who has deployed something."""
    certificate = issue(Identity(IdentityKind.NODE, node_id(node)))
    with pytest.raises(PermissionDenied, match="does not come from a task"):
        run_tasks(Scheduler()).call(certificate, for_task=id_bytes(task_id(task)))


def test_only_the_dashboards_server_can_use_a_session():
    """Without a session it has no rights; the holder of another token gains none from one."""
    scheduler, web_ca = Scheduler(), CertificateAuthority.new(NOW_S)
    session = WebSessionRecord(
        WebSession("s", "ann", expires_unix_s=2 * NOW_S), "w", linked_by="ann"
    )
    scheduler.store(
        web=WebRecord("dray.test", key_id="w", certificate=web_ca.pem),
        web_sessions={hash_secret("secret"): session},
    )
    assert scheduler.call(issue(AS_ANN, web_ca), web_session="secret")[0].user == ANN
    assert scheduler.call(issue(AS_ANN, web_ca))[0].user is None
    assert scheduler.call(issue(AS_ANN, TOKEN_CA), web_session="secret")[0].user is None
