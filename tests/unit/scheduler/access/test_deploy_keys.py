"""A deploy key works only while it and its user exist, and keeps the CAs that it pins."""

from __future__ import annotations

import itertools
from dataclasses import replace

import pytest

from dray.access.authority import CertificateAuthority
from dray.access.certificate_info import read_issuer_id
from dray.access.identity import Identity, IdentityKind
from dray.errors import FailedPrecondition, PermissionDenied
from dray.scheduler.access.core.deploy_keys import (
    authenticate_session,
    build_session_identity,
    list_valid_keys,
    select_needed_cross_signatures,
)
from dray.scheduler.access.core.permissions import Caller
from dray.scheduler.store.core.records import DeployKeyRecord
from dray.views import DeployKey, Role, User
from tests.support.builders import a_snapshot

USER = User("ci", Role.DEPLOYER, ("shop",), created_unix_s=5.0)


def build_store(*authority_ids, users=(USER,)):
    """Return a snapshot with the keys k0, k1, … of the user ci, which pin these CAs."""
    keys = [DeployKey(f"k{n}", "ci", authority_id=ca) for n, ca in enumerate(authority_ids)]
    return replace(
        a_snapshot(),
        users={user.name: user for user in users},
        deploy_keys={key.key_id: DeployKeyRecord(key, b"", USER.created_unix_s) for key in keys},
    )


def test_a_deploy_key_session_acts_as_the_keys_user_until_it_expires():
    """It carries the key and the job for the audit log."""
    identity = build_session_identity("k0", {"run": "1&2"})
    assert identity.kind is IdentityKind.DEPLOY_KEY
    assert authenticate_session(build_store("ca"), identity, has_expired=False) == Caller(
        Identity(IdentityKind.USER, "ci"), USER, key_login={"deploy_key": "k0", "run": "1&2"}
    )
    with pytest.raises(PermissionDenied, match="expired"):
        authenticate_session(build_store("ca"), identity, has_expired=True)


@pytest.mark.parametrize(
    "store",
    [
        build_store(),
        build_store("ca", users=()),
        build_store("ca", users=[replace(USER, created_unix_s=6.0)]),
    ],
)
def test_a_session_is_denied_once_its_key_or_user_is_removed_or_recreated(store):
    """A new user of the same name does not inherit the key."""
    assert not list_valid_keys(store)
    with pytest.raises(PermissionDenied, match="revoked"):
        authenticate_session(store, build_session_identity("k0", {}), has_expired=False)


def test_cross_signatures_reach_back_to_the_oldest_pinned_ca():
    """But for at most 32 rotations, as every handshake sends them."""
    authorities = [CertificateAuthority.new(0.0) for _ in range(3)]
    chain = tuple(
        older.cross_sign(newer.key.public_key(), 0.0)
        for newer, older in itertools.pairwise(authorities)
    )
    previous, oldest = map(read_issuer_id, chain)
    assert select_needed_cross_signatures(build_store(), chain) == ()
    assert select_needed_cross_signatures(build_store("current"), chain) == ()
    assert select_needed_cross_signatures(build_store(oldest, users=()), chain) == ()
    assert select_needed_cross_signatures(build_store(previous), chain) == chain[:1]
    assert select_needed_cross_signatures(build_store(previous, oldest), chain) == chain
    longest = (*[chain[0]] * 31, chain[1])
    assert select_needed_cross_signatures(build_store(oldest), longest) == longest
    with pytest.raises(FailedPrecondition, match="k0"):
        select_needed_cross_signatures(build_store(oldest), (chain[0], *longest))
