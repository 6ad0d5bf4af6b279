"""Sealed secrets cannot be read without the key, and a wrong key is reported."""

from __future__ import annotations

import secrets
from dataclasses import replace
from pathlib import Path

import pytest

from dray.errors import FailedPrecondition
from dray.model import ContentKind, ContentRef
from dray.scheduler.store.core.records import ContentRecord
from dray.scheduler.store.core.sealing import (
    KEY_BYTES,
    KEYS_MAX,
    NO_SEALER,
    Sealer,
    key_number,
    read_keys,
)

KEY = b"k" * KEY_BYTES
SECRET = ContentRecord(ContentRef(ContentKind.SECRET, "token", digest=b"d" * 32), b"hunter2")


def sealer(key: bytes = KEY) -> Sealer:
    """Return a sealer."""
    return Sealer(key, secrets.token_bytes)


def test_an_encrypted_secret_round_trips() -> None:
    """Only the one who has the key reads it, and sealing twice gives different bytes."""
    one, two = sealer().seal(SECRET), sealer().seal(SECRET)
    assert b"hunter2" not in one.content
    assert one.content != two.content
    assert one.sealed_by
    assert sealer().unseal(one).content == b"hunter2"


def test_nothing_is_encrypted_for_configs_or_without_a_key() -> None:
    """A config is no secret; without a key nothing is sealed, and nothing sealed is opened."""
    config = replace(SECRET, ref=replace(SECRET.ref, kind=ContentKind.CONFIG))
    assert sealer().seal(config) == config
    assert NO_SEALER.seal(SECRET) == SECRET
    assert sealer().unseal(SECRET) == SECRET
    with pytest.raises(FailedPrecondition, match="has no key"):
        NO_SEALER.unseal(sealer().seal(SECRET))


def test_a_wrong_key_or_secret_name_fails_decryption() -> None:
    """A wrong key, changed bytes and a secret under another name are told apart from success."""
    stored = sealer().seal(SECRET)
    with pytest.raises(FailedPrecondition, match="another key"):
        sealer(b"x" * KEY_BYTES).unseal(stored)
    with pytest.raises(FailedPrecondition, match="was changed"):
        sealer().unseal(
            replace(stored, content=stored.content[:-1] + bytes([stored.content[-1] ^ 1]))
        )
    with pytest.raises(FailedPrecondition, match="was changed"):
        sealer().unseal(replace(stored, ref=replace(stored.ref, key="other")))
    with pytest.raises(FailedPrecondition, match="was changed"):
        sealer().unseal(replace(stored, content=b""))


def test_the_first_key_encrypts_and_all_keys_decrypt() -> None:
    """While a key is replaced; afterwards what the old one has sealed is lost to it."""
    other = b"o" * KEY_BYTES
    old, new = sealer().seal(SECRET), sealer(other).seal(SECRET)
    both = sealer(other + KEY)
    assert both.seal(SECRET).sealed_by == both.active_key_number == key_number(other)
    assert both.unseal(old).content == both.unseal(new).content == b"hunter2"
    both.set_keys(other)
    assert both.unseal(new).content == b"hunter2"
    with pytest.raises(FailedPrecondition, match="another key"):
        both.unseal(old)


def test_a_missing_or_wrong_length_key_file_is_refused(tmp_path: Path) -> None:
    """A missing file and one of another length are named, with how to make one."""
    path = tmp_path / "key"
    with pytest.raises(FailedPrecondition, match="cannot read"):
        read_keys(path)
    for count in (1, 2, KEYS_MAX):
        path.write_bytes(KEY * count)
        assert read_keys(path) == KEY * count
    for wrong in (b"", KEY + b"\n", KEY * (KEYS_MAX + 1)):
        path.write_bytes(wrong)
        with pytest.raises(FailedPrecondition, match="is not a key") as caught:
            read_keys(path)
        assert "urandom" in caught.value.hint
