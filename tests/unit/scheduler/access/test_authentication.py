"""Which certificates a scheduler accepts on a connection that TLS has already admitted."""

from __future__ import annotations

from dataclasses import replace
from unittest.mock import Mock

import pytest

from dray.access.authority import CertificateAuthority, generate_private_key, read_ca_ids
from dray.access.identity import Identity, IdentityKind
from dray.access.key_proof import compute_key_digest
from dray.errors import PermissionDenied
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
from dray.views import DeployKey, JoinToken, LoginRenewal, Role, TokenKind, User
from tests.support.builders import a_node, a_snapshot, node_id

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


def connect(certificate):
    """Return the context of a call."""
    return Mock(auth_context=lambda: {"x509_pem_cert": [certificate]})


def issue(identity, authority=CA):
    """Return a certificate for a new key."""
    key = generate_private_key().public_key()
    return authority.issue_certificate(key, identity, NOW_S, valid_s=VALID_S)


def renew(certificate, authority):
    """Return the users after ann has renewed a certificate for its key."""
    [ca_id] = read_ca_ids(authority.pem)
    renewal = LoginRenewal(compute_key_digest(certificate), ca_id, 2 * NOW_S)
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
