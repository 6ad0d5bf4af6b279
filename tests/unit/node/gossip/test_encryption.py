"""Gossip encryption rejects outsiders, other clusters, old keys and replays."""

from __future__ import annotations

import itertools

import pytest

from dray.errors import InvalidRequest
from dray.model import GossipKey
from dray.names import ClusterId, id_text
from dray.node.gossip.core.interface import DATAGRAM_BYTES_MAX, GossipAddress
from dray.node.gossip.core.wire.binary import MalformedData
from dray.node.gossip.core.wire.datagrams import HEADER_BYTES, encode_datagram
from dray.node.gossip.core.wire.encryption import (
    ENCRYPTION_OVERHEAD_BYTES,
    KEYRING_KEYS_MAX,
    REPLAY_WINDOW,
    DecryptedMessage,
    GossipCipher,
)
from dray.node.gossip.core.wire.messages import Ping, SenderHeader, cluster_tag
from tests.contract.facts.builders import node_id

CLUSTER = ClusterId(id_text(bytes(16)))
OTHER = ClusterId(id_text(bytes(15) + b"\x01"))
OLD = GossipKey(1, bytes(range(32)), primary=True)
NEW = GossipKey(2, bytes(32), primary=True)
BESIDE = GossipKey(2, bytes(32))
SALT = b"salt"


def plain(
    sequence: int = 1, *, name: str = "a", life: int = 7, cluster: ClusterId = CLUSTER
) -> bytes:
    """Return a datagram as the core makes it."""
    sender = SenderHeader(node_id(name), life, 0, name, GossipAddress("127.0.0.1", 1))
    return encode_datagram(cluster_tag(cluster), sender, 5, Ping(sequence, None))


def opened(sealer: GossipCipher, sealed: bytes) -> bytes | str:
    """Return what a message holds, or why it was dropped."""
    found = sealer.decrypt(sealed)
    return found.reason if isinstance(found, MalformedData) else found.plaintext


def test_an_encrypted_message_round_trips() -> None:
    """A message comes back whole, costs 30 bytes, and shows nothing but its header."""
    sealed = GossipCipher(CLUSTER, [OLD]).encrypt(plain(), SALT)
    assert opened(GossipCipher(CLUSTER, [OLD]), sealed) == plain()
    assert len(sealed) == len(plain()) + ENCRYPTION_OVERHEAD_BYTES
    assert sealed[1:HEADER_BYTES] == plain()[1:HEADER_BYTES]
    assert plain()[HEADER_BYTES:] not in sealed
    assert DATAGRAM_BYTES_MAX + ENCRYPTION_OVERHEAD_BYTES + 48 <= 1_240, "with IPv6 and UDP headers"


def test_a_flipped_bit_or_truncation_fails_decryption() -> None:
    """One flipped bit anywhere, or a cut end, and nothing opens."""
    sealed = GossipCipher(CLUSTER, [OLD]).encrypt(plain(), SALT)
    receiver = GossipCipher(CLUSTER, [OLD])
    for at, bit in itertools.product(range(len(sealed)), (1, 128)):
        damaged = bytearray(sealed)
        damaged[at] ^= bit
        assert isinstance(receiver.decrypt(bytes(damaged)), MalformedData)
    for size in range(len(sealed)):
        assert isinstance(receiver.decrypt(sealed[:size]), MalformedData)
    assert opened(receiver, sealed) == plain(), "nothing of that took its number"


def test_messages_with_a_wrong_key_or_cluster_are_rejected() -> None:
    """Another key under the same id, an id that is not there, no seal, another cluster."""
    receiver = GossipCipher(CLUSTER, [OLD])
    wrong = GossipCipher(CLUSTER, [GossipKey(1, bytes(32), primary=True)])
    assert opened(receiver, wrong.encrypt(plain(), SALT)) == "authentication failed"
    unknown = GossipCipher(CLUSTER, [NEW]).encrypt(plain(), SALT)
    assert opened(receiver, unknown) == "encrypted with key 2, which is not in the keyring"
    assert opened(receiver, plain()) == "not encrypted"
    foreign = GossipCipher(OTHER, [OLD])
    assert opened(receiver, foreign.encrypt(plain(cluster=OTHER), SALT)) == "of another cluster"
    lying = foreign.encrypt(plain(), SALT)
    assert opened(receiver, lying) == "authentication failed", "the cluster's id is authenticated"


def test_the_sender_cannot_be_forged() -> None:
    """The header is authenticated: a message of one node does not pass for another's."""
    sealed = GossipCipher(CLUSTER, [OLD]).encrypt(plain(), SALT)
    claimed = sealed[:1] + plain(name="b")[1:HEADER_BYTES] + sealed[HEADER_BYTES:]
    assert opened(GossipCipher(CLUSTER, [OLD]), claimed) == "authentication failed"


def test_replayed_messages_are_dropped() -> None:
    """Each message opens once, in any order within the window; one that is too old never."""
    sender, receiver = GossipCipher(CLUSTER, [OLD]), GossipCipher(CLUSTER, [OLD])
    sent = [sender.encrypt(plain(number), SALT) for number in range(REPLAY_WINDOW + 10)]
    order = [5, 3, 900, 4, 901, 0, REPLAY_WINDOW - 1]
    for number in order:
        assert opened(receiver, sent[number]) == plain(number)
    for number in order:
        assert opened(receiver, sent[number]) == "replayed message"
    assert opened(receiver, sent[REPLAY_WINDOW + 9]) == plain(REPLAY_WINDOW + 9)
    assert opened(receiver, sent[9]) == "replayed message", "beyond the window"
    assert opened(receiver, sent[10]) == plain(10), "just within it"


def test_messages_of_an_earlier_boot_count_as_replays() -> None:
    """Once a new life of a sender was heard, nothing that was sealed in an older one opens."""
    receiver = GossipCipher(CLUSTER, [OLD])
    first, second = GossipCipher(CLUSTER, [OLD]), GossipCipher(CLUSTER, [OLD])
    late = first.encrypt(plain(life=7), SALT)
    assert opened(receiver, second.encrypt(plain(life=8), SALT)) == plain(life=8)
    assert opened(receiver, late) == "replayed message"


def test_nodes_decrypt_each_others_messages_at_every_key_rotation_step() -> None:
    """Beside, first, alone: in every step of a rotation each node opens what each other sends."""
    a, b = GossipCipher(CLUSTER, [OLD]), GossipCipher(CLUSTER, [OLD])
    steps = ([OLD, BESIDE], [GossipKey(1, OLD.material), NEW], [NEW])
    for ring in steps:
        for changing, other in ((a, b), (b, a)):
            changing.set_keyring(ring)
            assert opened(other, changing.encrypt(plain(name="x"), SALT)) == plain(name="x")
            assert opened(changing, other.encrypt(plain(name="y"), SALT)) == plain(name="y")
    stale = GossipCipher(CLUSTER, [OLD])
    assert opened(a, stale.encrypt(plain(name="z"), SALT)) == (
        "encrypted with key 1, which is not in the keyring"
    )


def test_a_node_without_the_new_key_is_answered_with_its_old_key() -> None:
    """A node that does not know the new key yet is understood, and understands the answers."""
    away, there = (
        GossipCipher(CLUSTER, [OLD]),
        GossipCipher(CLUSTER, [NEW, GossipKey(1, OLD.material)]),
    )
    asked = there.decrypt(away.encrypt(plain(name="x"), SALT))
    assert isinstance(asked, DecryptedMessage)
    assert asked.sender_primary_key_id == 1
    assert opened(away, there.encrypt(plain(name="y"), SALT, asked.sender_primary_key_id)) == plain(
        name="y"
    )
    assert opened(away, there.encrypt(plain(name="y"), SALT)).endswith("not in the keyring")  # type: ignore[arg-type]
    away.set_keyring([NEW, GossipKey(1, OLD.material)])
    asked = there.decrypt(away.encrypt(plain(name="x"), SALT))
    assert isinstance(asked, DecryptedMessage)
    assert asked.sender_primary_key_id == 2
    there.set_keyring([NEW])
    answer = there.encrypt(plain(name="y"), SALT, 1)
    assert opened(away, answer) == plain(name="y"), "a key that is gone is not used again"


@pytest.mark.parametrize(
    "ring",
    [
        [],
        [BESIDE],
        [OLD, NEW],
        [OLD, GossipKey(1, bytes(32))],
        [GossipKey(1, bytes(16), primary=True)],
        [GossipKey(256, bytes(32), primary=True)],
        [OLD, *(GossipKey(2 + n, bytes(32)) for n in range(KEYRING_KEYS_MAX))],
    ],
    ids=["empty", "no primary", "two primaries", "one id twice", "short", "id", "too many"],
)
def test_a_malformed_keyring_is_refused(ring: list[GossipKey]) -> None:
    """It is refused by what is wrong with it, and the earlier one stays."""
    sealer = GossipCipher(CLUSTER, [OLD])
    with pytest.raises(InvalidRequest, match="key"):
        sealer.set_keyring(ring)
    assert opened(GossipCipher(CLUSTER, [OLD]), sealer.encrypt(plain(), SALT)) == plain()
