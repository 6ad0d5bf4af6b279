"""Writes an admin's login token directly to the store, for `dray cluster recover-admin`."""

from __future__ import annotations

from cryptography import x509

from dray.access.authority import PublicKey
from dray.access.token import Token, compute_token_id
from dray.errors import DrayError, FailedPrecondition, RevisionConflict
from dray.model import StoreRevision
from dray.scheduler.access.core.admin_recovery import build_recovery_token, choose_admin_name
from dray.scheduler.access.core.ca_rotation import active_cas
from dray.scheduler.store.core.codec import decode_as, encode
from dray.scheduler.store.core.keys import CA_KEY, token_key, user_key
from dray.scheduler.store.core.records import AuthorityRecord, TokenRecord
from dray.scheduler.store.interface import Committed, Compare, CompareField, Put, Store, Txn
from dray.views import Role, User


async def store_recovery_token(
    store: Store, *, admin: str, manager: str, now_unix_s: float
) -> Token:
    """Store a token for one login as an admin, regardless of the limits on tokens and users.

    Args:
        admin: The user to log in as. If that is no admin, another user is added.
        manager: This host's name, for the audit trail.

    Raises:
        FailedPrecondition: The store has no cluster with a CA.
        DrayError: The store failed, or the user was changed meanwhile.
    """
    token = Token.new(await _read_ca_key(store, now_unix_s))
    prefix = user_key(admin).removesuffix(admin)
    items = {item.key.removeprefix(prefix): item for item in (await store.list(prefix)).items}
    roles: dict[str, Role | None] = {}
    for name, item in items.items():
        try:
            roles[name] = decode_as(item, User).role
        except DrayError:  # a damaged user must not prevent the recovery
            roles[name] = None
    name = choose_admin_name(admin, roles)
    token_ca = token.derive_ca(now_unix_s)
    token_id = compute_token_id(token_ca.key.public_key())
    record = TokenRecord(build_recovery_token(token_id, name, manager, now_unix_s), token_ca.pem)
    puts = [Put(token_key(token_id), encode(record))]
    if name not in items:
        user = User(name, Role.ADMIN, created_unix_s=now_unix_s, valid_from_unix_s=now_unix_s)
        puts.append(Put(user_key(name), encode(user)))
    revision = items[name].mod_revision if name in items else StoreRevision(0)
    unchanged = Compare(user_key(name), CompareField.MOD_REVISION, revision)
    if not isinstance(await store.commit(Txn((unchanged,), tuple(puts))), Committed):
        raise RevisionConflict(f"the user {name} was just changed", hint="run the command again")
    return token


async def _read_ca_key(store: Store, now_unix_s: float) -> PublicKey:
    item = (await store.get(CA_KEY)).item
    if item is None:
        raise FailedPrecondition("this host's etcd has no cluster with users", hint="`dray init`")
    signing = active_cas(decode_as(item, AuthorityRecord), now_unix_s)[0]
    key = x509.load_pem_x509_certificate(signing.certificate).public_key()
    assert isinstance(key, PublicKey), "a CA that dray did not create"
    return key
