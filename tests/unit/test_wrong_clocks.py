"""What was dated by a wrong clock does no harm once the clock is corrected."""

from dataclasses import replace

from dray.access.authority import Authority, key_pem, new_key, validity_of
from dray.access.identity import Identity, IdentityKind
from dray.addresses import HostPort
from dray.cli.access import renewal
from dray.cli.access.contexts import Contexts
from dray.cli.access.saved_context import SavedContext
from dray.names import TaskId
from dray.node.network.core.ipam import Allocated, allocate, empty_pool, release
from dray.node.resources.core.clock_check import ClockCheck
from dray.scheduler.api.writes.core.cluster.access import add_token, certificate_issued_txn
from dray.scheduler.api.writes.core.draft import WriteContext
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.keys import user_key
from dray.scheduler.store.core.records import TokenRecord
from dray.views import JoinToken, Role, TokenKind, User
from tests.builders import an_id
from tests.unit.scheduler.ingress.test_wanted import with_routes

NOW_S = 1_700_000_000.0
AHEAD_S = NOW_S + 70 * 86_400.0


def test_a_login_that_was_renewed_too_early_works_again(tmp_path):
    """A command on a manager renews it with the manager's clock."""
    authority, key, contexts = Authority.new(NOW_S), new_key(), Contexts(tmp_path)
    good, early = (
        authority.certify(key.public_key(), Identity(IdentityKind.USER, "admin"), time_s)
        for time_s in (NOW_S, AHEAD_S)
    )
    saved = SavedContext("one", (HostPort("127.0.0.1", 7400),))
    saved = contexts.save(
        saved, certificate=good, private_key=key_pem(key), authorities=authority.pem
    )
    saved = replace(saved, ends_unix_s=validity_of(early).ends_unix_s)
    contexts.renewed(saved, certificate=early, authorities=authority.pem)
    assert contexts.fall_back(saved, AHEAD_S) == saved

    assert renewal.is_misdated(saved, NOW_S)
    restored = contexts.fall_back(saved, NOW_S)
    assert restored == contexts.read("one")
    assert restored.cert.read_bytes() == good
    assert not renewal.is_misdated(restored, NOW_S)


def test_a_new_token_deletes_none_that_only_looks_expired():
    """It admits again after the correction."""
    token = JoinToken("a", TokenKind.WORKER, expires_unix_s=NOW_S + 3_600.0)
    snapshot = replace(with_routes(()), tokens={"a": TokenRecord(token, b"a")})
    new = TokenRecord(JoinToken("b", TokenKind.WORKER), b"b")
    call = WriteContext(request_id=an_id(1), now_unix_s=AHEAD_S)
    draft = add_token(snapshot, new, b"", call, ttl_s=None, uses_max=None)
    assert draft.after.tokens.keys() == {"a", "b"}


def test_a_user_who_was_added_too_early_can_log_in():
    """Certificates from before `valid_from_unix_s` are refused."""
    user = User("eve", Role.VIEWER, valid_from_unix_s=AHEAD_S)
    snapshot = replace(with_routes(()), users={"eve": user}, mod_revisions={user_key("eve"): 1})
    (put,) = certificate_issued_txn(snapshot, "eve", NOW_S).operations
    assert put.value == encode(replace(user, valid_from_unix_s=NOW_S, certified_unix_s=NOW_S))


def test_addresses_released_under_a_wrong_clock_are_used_again():
    """Otherwise the node could start no task until the clock reaches that time."""
    pool = empty_pool("10.0.0.0/28")
    while isinstance(result := allocate(pool, TaskId("old"), AHEAD_S), Allocated):
        pool = release(result.pool, TaskId("old"), AHEAD_S)
    assert isinstance(allocate(pool, TaskId("new"), NOW_S), Allocated)


def test_the_clock_fault_ends_with_the_first_message_after_the_correction():
    """A calm leader sends few messages."""
    check = ClockCheck()
    check.heard(AHEAD_S, 100.0)
    assert check.fault(100.0, NOW_S)
    check.heard(NOW_S + 40.0, 140.0)
    assert not check.fault(140.0, NOW_S + 40.0)
