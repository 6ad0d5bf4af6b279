"""Nothing is opened in plain text that should not be, and every bad file is named."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import pytest

from dray.addresses import HostPort
from dray.errors import DrayError, FailedPrecondition, InvalidRequest
from dray.tls import (
    ETCD_PINGS,
    LIST_MESSAGE_BYTES_MAX,
    MESSAGE_BYTES_MAX,
    PINGS,
    Tls,
    TlsFiles,
    channel_options,
    client_channel,
    read_authority,
    server,
    server_options,
)
from tests.support.certificates import Authority

_FAR = HostPort("192.0.2.1", 7400)


def test_channels_and_servers_set_keepalive_and_message_limits() -> None:
    """Channels and servers carry the measured keepalive options and the stated message limit."""
    for options in (dict(channel_options()), dict(server_options())):
        assert options["grpc.keepalive_time_ms"] == 5000
        assert options["grpc.keepalive_timeout_ms"] == 2000
        assert options["grpc.http2.ping_timeout_ms"] == 2000
        assert options["grpc.keepalive_permit_without_calls"] == 1
        assert options["grpc.max_receive_message_length"] == MESSAGE_BYTES_MAX == 4 * 1024 * 1024
    assert dict(server_options())["grpc.http2.min_ping_interval_without_data_ms"] == 1000
    lists = dict(channel_options(LIST_MESSAGE_BYTES_MAX))
    assert lists["grpc.max_receive_message_length"] == LIST_MESSAGE_BYTES_MAX


def test_etcd_channels_ping_only_during_calls_and_less_often_than_every_5_s() -> None:
    """Not without calls, and less than every 5 s, its default; found dead as soon as others."""
    options = dict(channel_options(pings=ETCD_PINGS))
    assert options["grpc.keepalive_permit_without_calls"] == 0
    assert int(options["grpc.keepalive_time_ms"]) >= 5_500
    assert ETCD_PINGS.after_ms + ETCD_PINGS.answer_ms <= PINGS.after_ms + PINGS.answer_ms
    assert options["grpc.http2.ping_timeout_ms"] == ETCD_PINGS.answer_ms
    # Without pings nothing tells whether the other side lives: such a connection is not kept.
    assert int(options["grpc.client_idle_timeout_ms"]) <= 10_000


@pytest.mark.parametrize(
    "addresses",
    [
        *(_FAR, HostPort("node1", 7400), HostPort("0.0.0.0", 7400), HostPort("::", 7400)),  # noqa: S104
        (HostPort("127.0.0.1", 1), _FAR),
    ],
    ids=str,
)
async def test_plaintext_channels_are_limited_to_loopback(
    addresses: HostPort | Sequence[HostPort],
) -> None:
    """Without TLS a channel beyond loopback is refused, and so is a list with one such address."""
    with pytest.raises(FailedPrecondition, match="without TLS") as caught:
        client_channel(addresses, None)
    assert "--insecure" in caught.value.hint


@pytest.mark.parametrize("host", ["0.0.0.0", "::", "192.0.2.1"])  # noqa: S104
async def test_plaintext_servers_are_limited_to_loopback(host: str) -> None:
    """Without TLS a server beyond loopback is refused before anything is opened."""
    with pytest.raises(FailedPrecondition, match="refused to listen") as caught:
        server(HostPort(host, 0), None)
    assert "--insecure" in caught.value.hint


async def test_a_server_refuses_to_listen_on_a_hostname() -> None:
    """A name is not listened on: which address it means is not the server's to guess."""
    with pytest.raises(InvalidRequest, match="'node1'"):
        server(HostPort("node1", 0), None, insecure=True)


async def test_insecure_allows_plaintext_channels_beyond_loopback() -> None:
    """With `insecure` a channel beyond loopback is made; it connects on first use only."""
    for addresses in (_FAR, (_FAR, HostPort("192.0.2.2", 7400)), HostPort("node1", 7400)):
        channel = client_channel(addresses, None, insecure=True)
        await channel.close()


@pytest.mark.parametrize(
    "addresses",
    [
        (),
        (HostPort("127.0.0.1", 1), HostPort("::1", 1)),
        (HostPort("127.0.0.1", 1), HostPort("localhost", 1)),
    ],
    ids=["none", "two families", "a name"],
)
async def test_an_empty_mixed_family_or_hostname_address_list_is_refused(
    addresses: Sequence[HostPort],
) -> None:
    """A list that gRPC cannot take as one target is refused, not half-used."""
    with pytest.raises(InvalidRequest):
        client_channel(addresses, None)


def test_valid_tls_files_are_read_and_the_key_is_hidden(tmp_path: Path) -> None:
    """Certificate, key and CA are read; the key does not show."""
    files = Authority(tmp_path).issue("n1")
    tls = files.read()
    assert tls == Tls(files.cert.read_bytes(), files.key.read_bytes(), files.ca.read_bytes())
    assert "BEGIN" not in repr(tls)
    assert "key=<hidden>" in repr(tls)


def test_tls_with_only_a_ca_can_be_loaded_but_cannot_start_a_server(tmp_path: Path) -> None:
    """A client may know the server's authority and show nothing of its own."""
    files = Authority(tmp_path).issue("n1")
    tls = read_authority(files.ca)
    assert tls == Tls(b"", b"", files.ca.read_bytes())
    with pytest.raises(FailedPrecondition, match=r"n1\.key contains no PEM certificate"):
        read_authority(files.key)
    with pytest.raises(AssertionError, match="without a certificate"):
        server(HostPort("127.0.0.1", 0), tls)


def test_an_invalid_tls_file_is_refused_with_its_path(tmp_path: Path) -> None:
    """A missing, empty, foreign or swapped file is refused by its path."""
    authority = Authority(tmp_path)
    good, other = authority.issue("n1"), authority.issue("n2")
    junk = tmp_path / "junk"
    junk.write_bytes(b"\xff\x00junk")
    missing = tmp_path / "missing"
    table = [
        (TlsFiles(missing, good.key, good.ca), "cannot read .*missing: No such file"),
        (TlsFiles(tmp_path, good.key, good.ca), "cannot read"),
        (TlsFiles(good.cert, other.key, good.ca), "n2.key is not the unencrypted PEM key"),
        (TlsFiles(good.cert, junk, good.ca), "junk is not the unencrypted PEM key"),
        (TlsFiles(junk, good.key, good.ca), "certificate in .*junk"),
        (TlsFiles(good.cert, good.key, junk), "junk contains no PEM certificate"),
        (TlsFiles(good.cert, good.key, good.key), "n1.key contains no PEM certificate"),
    ]
    for files, message in table:
        with pytest.raises(DrayError, match=message) as caught:
            files.read()
        assert isinstance(caught.value, FailedPrecondition), files
