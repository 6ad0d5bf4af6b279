"""The history of a secret is encrypted, and has a limit."""

from __future__ import annotations

import os
from dataclasses import replace

from dray.model import ContentKind, ContentRef, ProjectSpec, SecretSpec
from dray.scheduler.commands.core.rules.secret_history import VALUES_MAX, choose_secret_values
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.records import ContentRecord
from dray.scheduler.store.core.sealing import Sealer

FIRST = ContentRecord(ContentRef(ContentKind.SECRET, "key"), b"first")


def write(record, value, *, is_set):
    """Return the record after a value was set or deployed."""
    spec = ProjectSpec("shop", secrets=(SecretSpec("key", "shop_key", content=value),))
    known = {(ContentKind.SECRET, "key"): record}
    chosen = choose_secret_values(spec, known, {}, is_set=is_set, random_bytes=os.urandom)
    return replace(record, content=chosen.spec.secrets[0].content, history=chosen.histories["key"])


def test_the_history_is_encrypted_and_survives_a_rotation_of_the_key():
    """A copy of etcd has neither the salt nor a fingerprint."""
    record, old, new = write(FIRST, b"second", is_set=True), b"o" * 32, b"n" * 32
    sealed = Sealer(old, os.urandom).seal(record)
    assert record.history[:16] not in encode(sealed)
    assert record.history[16:32] not in encode(sealed)
    both = Sealer(new + old, os.urandom)
    assert Sealer(new).unseal(both.seal(both.unseal(sealed))) == record


def test_a_full_history_keeps_the_first_and_the_latest_values():
    """Those are the ones that checkouts have."""
    record, sizes = FIRST, []
    for number in range(VALUES_MAX + 2):
        record = write(record, b"%d" % number, is_set=True)
        sizes.append(len(record.history))
    assert sizes[-1] == sizes[-2]
    for value in (b"first", b"%d" % VALUES_MAX):
        assert write(record, value, is_set=False) == record
