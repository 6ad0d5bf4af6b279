"""A batch of queries gets the answers that it would get one by one, on real sockets."""

from __future__ import annotations

import itertools
import select
import socket
from collections.abc import Iterator

import pytest

from dray.addresses import HostPort
from dray.node.dns.batch import BATCH_DATAGRAMS_MAX, QUERY_BYTES_MAX, DatagramBatch
from dray.node.dns.core.cache import ResponseTable
from dray.node.dns.core.config import ServerCounts
from dray.node.dns.sockets import bind_udp_sockets

HOST = "127.0.83.41"
KNOWN = "127.0.83.42"
OTHER = "127.0.83.43"
UNKNOWN = "127.0.83.44"
LIMIT_S = 10.0


class Rig:
    """A socket that is drained, what is ready for whom, and what was missed."""

    def __init__(self, batch: DatagramBatch, bound: socket.socket) -> None:
        self.batch = batch
        self.bound = bound
        self.counts = ServerCounts()
        self.missed: list[tuple[bytes, tuple[str, int]]] = []
        self.tables: dict[bytes, ResponseTable] = {
            socket.inet_aton(each): {} for each in (KNOWN, OTHER)
        }

    def ready(self, client: str, query: bytes, *answers: bytes) -> None:
        """Have an answer ready, both less their ids."""
        self.tables[socket.inet_aton(client)][query] = itertools.cycle(answers)

    def client(self, host: str) -> socket.socket:
        """Return a socket that asks."""
        made = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        made.settimeout(LIMIT_S)
        made.bind((host, 0))
        made.connect(self.bound.getsockname())
        return made

    def drain(self) -> int:
        """Wait for datagrams and answer them; what is missed is answered with `missed`."""
        assert select.select([self.bound], [], [], LIMIT_S)[0], "nothing arrives"

        def miss(bound: socket.socket, data: bytes, source: tuple[str, int]) -> None:
            self.missed.append((data, source))
            bound.sendto(data[:2] + b"missed", source)

        return self.batch.answer_pending_queries(self.bound, self.tables, miss, self.counts)


@pytest.fixture
def rig() -> Iterator[Rig]:
    """Give a rig with a socket of its own."""
    batch = DatagramBatch.create_if_supported()
    assert batch is not None, "libc of the machines that tests run on has the calls"
    (bound,) = bind_udp_sockets(HostPort(HOST, 0), 1)
    with bound:
        yield Rig(batch, bound)


def test_each_client_gets_its_own_cached_answer(rig: Rig) -> None:
    """Clients get answers from their own tables, with the ids they sent, variants in turn."""
    rig.ready(KNOWN, b"q", b"one", b"two")
    rig.ready(OTHER, b"q", b"a longer answer than the query")
    with rig.client(KNOWN) as known, rig.client(OTHER) as other:
        for ident in (b"\0\1", b"\0\2", b"\0\3"):
            known.send(ident + b"q")
            other.send(ident + b"q")
        assert rig.drain() == 6
        assert [known.recv(99) for _ in range(3)] == [b"\0\1one", b"\0\2two", b"\0\3one"]
        assert [other.recv(99)[2:] for _ in range(3)] == [b"a longer answer than the query"] * 3
    assert (rig.counts.received, rig.counts.ready, rig.counts.unsent) == (6, 6, 0)
    assert rig.missed == []


def test_cache_misses_are_passed_on_in_order(rig: Rig) -> None:
    """Unknown queries and clients are handed on whole, answers before and after them are sent."""
    rig.ready(KNOWN, b"q", b"ready")
    with rig.client(KNOWN) as known, rig.client(UNKNOWN) as unknown:
        for data in (b"01q", b"02x", b"03q", b"04q", b"05y"):
            known.send(data)
        unknown.send(b"06q")
        assert rig.drain() == 6
        answers = [known.recv(99) for _ in range(5)]
        assert answers == [b"01ready", b"02missed", b"03ready", b"04ready", b"05missed"]
        assert unknown.recv(99) == b"06missed"
        sources = known.getsockname(), unknown.getsockname()
    assert rig.missed == [(b"02x", sources[0]), (b"05y", sources[0]), (b"06q", sources[1])]
    assert (rig.counts.received, rig.counts.ready) == (6, 3)


def test_queries_beyond_the_batch_size_wait_for_the_next_batch(rig: Rig) -> None:
    """A turn ends after `BATCH_DATAGRAMS_MAX`; what is left is there for the next one, whole."""
    queries = [b"a query, number %d" % number for number in range(BATCH_DATAGRAMS_MAX + 3)]
    for query in queries:
        rig.ready(KNOWN, query, query * 8)
    with rig.client(KNOWN) as known:
        for number, query in enumerate(queries):
            known.send(number.to_bytes(2) + query)
        assert rig.drain() == BATCH_DATAGRAMS_MAX
        assert rig.drain() == 3
        assert [known.recv(999) for _ in queries] == [
            number.to_bytes(2) + query * 8 for number, query in enumerate(queries)
        ]


@pytest.mark.parametrize("size", [0, 1, 2, QUERY_BYTES_MAX, QUERY_BYTES_MAX + 1, 60_000])
def test_empty_tiny_and_oversized_datagrams_do_not_affect_others_in_the_batch(
    rig: Rig, size: int
) -> None:
    """What is no query is handed on, cut to the limit, and its neighbours are not touched."""
    rig.ready(KNOWN, b"q", b"ready")
    odd = bytes(itertools.islice(itertools.cycle(range(256)), size))
    with rig.client(KNOWN) as known:
        for data in (b"01q", odd, b"02q"):
            known.send(data)
        assert rig.drain() == 3
        assert [data for data, _ in rig.missed] == [odd[:QUERY_BYTES_MAX]]
        assert known.recv(99) == b"01ready"
        assert known.recv(99) == odd[:2] + b"missed"
        assert known.recv(99) == b"02ready"


def test_failed_sends_are_counted(rig: Rig) -> None:
    """Each answer that cannot be sent counts, and the others are tried all the same."""
    rig.ready(KNOWN, b"q", b"ready")
    with rig.client(KNOWN) as known:
        for data in (b"01q", b"02q", b"03q"):
            known.send(data)
        with pytest.raises(OSError, match="not connected"):  # and yet it sends no more
            rig.bound.shutdown(socket.SHUT_WR)
        assert rig.drain() == 3
    assert (rig.counts.received, rig.counts.unsent) == (3, 3)


def test_an_empty_socket_gives_an_empty_batch(rig: Rig) -> None:
    """A look that finds nothing does nothing."""
    assert rig.batch.answer_pending_queries(rig.bound, rig.tables, _never, rig.counts) == 0
    assert rig.counts == ServerCounts()


def _never(_: socket.socket, data: bytes, source: tuple[str, int]) -> None:
    raise AssertionError((data, source))
