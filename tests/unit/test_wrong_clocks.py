"""What was dated by a wrong clock does no harm once the clock is corrected."""

from dataclasses import replace

from dray.access.authority import CertificateAuthority, generate_private_key, private_key_to_pem
from dray.access.certificate_info import read_validity
from dray.access.identity import Identity, IdentityKind
from dray.addresses import HostPort
from dray.contexts import renewal
from dray.contexts.saved_context import SavedContext
from dray.contexts.store import ContextStore
from dray.names import TaskId
from dray.node.network.core.ipam import (
    AddressAllocation,
    allocate_address,
    empty_pool,
    quarantine_task_address,
)
from dray.node.resources.core.clock_skew import ClockSkewEstimator
from dray.scheduler.commands.core.draft import WriteContext
from dray.scheduler.features.credentials.core.users import add_token, certificate_issued_txn
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.keys import user_key
from dray.scheduler.store.core.records import TokenRecord
from dray.views import JoinToken, Role, TokenKind, User
from tests.support.builders import an_id
from tests.unit.scheduler.features.ingress.builders import with_routes

NOW_S = 1_700_000_000.0
AHEAD_S = NOW_S + 70 * 86_400.0


def test_a_future_dated_login_falls_back_to_its_previous_certificate(tmp_path):
    """A command on a manager renews it with the manager's clock."""
    authority, key, contexts = (
        CertificateAuthority.new(NOW_S),
        generate_private_key(),
        ContextStore(tmp_path),
    )
    good, early = (
        authority.issue_certificate(key.public_key(), Identity(IdentityKind.USER, "admin"), time_s)
        for time_s in (NOW_S, AHEAD_S)
    )
    saved = SavedContext("one", (HostPort("127.0.0.1", 7400),))
    saved = contexts.save(
        saved, certificate=good, private_key=private_key_to_pem(key), authorities=authority.pem
    )
    saved = replace(saved, cert_expires_unix_s=read_validity(early).expires_unix_s)
    contexts.save_renewed_certificate(saved, certificate=early, authorities=authority.pem)
    assert contexts.restore_previous_certificate(saved, AHEAD_S) == saved

    assert renewal.is_outside_validity_period(saved, NOW_S)
    restored = contexts.restore_previous_certificate(saved, NOW_S)
    assert restored == contexts.read("one")
    assert restored.cert_path.read_bytes() == good
    assert not renewal.is_outside_validity_period(restored, NOW_S)


def test_adding_a_token_under_a_fast_clock_keeps_unexpired_tokens():
    """It admits again after the correction."""
    token = JoinToken("a", TokenKind.WORKER, expires_unix_s=NOW_S + 3_600.0)
    snapshot = replace(with_routes(()), tokens={"a": TokenRecord(token, b"a")})
    new = TokenRecord(JoinToken("b", TokenKind.WORKER), b"b")
    call = WriteContext(request_id=an_id(1), now_unix_s=AHEAD_S)
    draft = add_token(snapshot, new, b"", call, ttl_s=None, uses_max=None)
    assert draft.snapshot_after.tokens.keys() == {"a", "b"}


def test_issuing_a_certificate_corrects_a_users_future_valid_from():
    """Certificates from before `valid_from_unix_s` are refused."""
    user = User("eve", Role.VIEWER, valid_from_unix_s=AHEAD_S)
    snapshot = replace(with_routes(()), users={"eve": user}, mod_revisions={user_key("eve"): 1})
    (put,) = certificate_issued_txn(snapshot, "eve", NOW_S).operations
    assert put.value == encode(replace(user, valid_from_unix_s=NOW_S, certified_unix_s=NOW_S))


def test_addresses_released_under_a_wrong_clock_are_used_again():
    """Otherwise the node could start no task until the clock reaches that time."""
    pool = empty_pool("10.0.0.0/28")
    while isinstance(result := allocate_address(pool, TaskId("old"), AHEAD_S), AddressAllocation):
        pool = quarantine_task_address(result.pool, TaskId("old"), AHEAD_S)
    assert isinstance(allocate_address(pool, TaskId("new"), NOW_S), AddressAllocation)


def test_the_clock_fault_ends_with_the_first_message_after_the_correction():
    """A calm leader sends few messages."""
    check = ClockSkewEstimator()
    check.add_sample(AHEAD_S, 100.0)
    assert check.describe_skew(100.0, NOW_S)
    check.add_sample(NOW_S + 40.0, 140.0)
    assert not check.describe_skew(140.0, NOW_S + 40.0)
