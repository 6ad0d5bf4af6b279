"""A node keeps its login valid, and readable by exactly the users of Docker's socket."""

from __future__ import annotations

import asyncio
import os
import stat
import struct
from dataclasses import replace

import pytest

from dray.access.authority import CertificateAuthority, generate_private_key, private_key_to_pem
from dray.access.identity import Identity, IdentityKind
from dray.addresses import HostPort
from dray.cluster.node_messages import NodeLogin
from dray.contexts import renewal, store
from dray.contexts.settings import ConnectionSettings
from dray.machine.socket_access import SocketAccess
from dray.node.certificate.login import LoginFiles, WantedLogin
from dray.tls import Tls

NOW_S, DAY_S = 1_800_000_000.0, 86_400.0
CA, KEY = CertificateAuthority.new(NOW_S), generate_private_key()
WANTED = WantedLogin(NodeLogin("node:n1", ("shop",), NOW_S), "c1", ("ca",), (HostPort("m1", 7400),))


@pytest.fixture
def directory(tmp_path, monkeypatch):
    """Return the login's directory, which has a stand-in for the socket beside it."""
    (tmp_path / "docker.sock").touch()
    monkeypatch.setattr(store, "NODE_LOGIN_DIRECTORY", tmp_path / "login")
    return tmp_path / "login"


def update(directory, wanted=WANTED, now_s=NOW_S):
    """Return whether the node has asked for a certificate."""
    asked = []

    async def issue(key):
        asked.append(key)
        identity = Identity(IdentityKind.USER, wanted.login.user)
        certificate = CA.issue_certificate(KEY.public_key(), identity, now_s)
        return Tls(certificate, private_key_to_pem(KEY), CA.pem)

    files = LoginFiles(directory, directory.with_name("docker.sock"))
    asyncio.run(files.update(wanted, issue, now_s))
    return bool(asked)


def test_a_certificate_is_fetched_when_it_is_old_lost_or_no_longer_accepted(directory):
    """New projects and addresses need none."""
    assert update(directory)
    assert not update(directory, replace(WANTED, schedulers=(HostPort("m2", 7400),)))
    assert not update(directory, now_s=NOW_S + 50 * DAY_S)
    assert update(directory, now_s=NOW_S + 70 * DAY_S)
    assert update(directory), "the clock was ahead"
    (directory / "cert.pem").write_text("damaged")
    assert update(directory)
    assert update(directory, replace(WANTED, ca_ids=("new", "ca")))
    assert update(directory, replace(WANTED, login=NodeLogin("node:n1", (), NOW_S + 9)))


def test_commands_use_the_login_only_where_nothing_names_a_cluster(directory):
    """They never renew it, and only its own cluster takes it away."""
    update(directory)
    home = {"HOME": str(directory.parent)}
    saved = ConnectionSettings.load({}, home).context
    assert (saved.user, saved.projects, saved.hosts) == ("node:n1", ("shop",), WANTED.schedulers)
    assert not renewal.is_renewal_due(saved, NOW_S + 80 * DAY_S)
    assert ConnectionSettings.load({}, home | {"DRAY_HOST": "other"}).tls_cert is None
    update(directory, replace(WANTED, login=NodeLogin(), cluster_id="c2"))
    assert directory.exists()
    update(directory, replace(WANTED, login=NodeLogin()))
    assert ConnectionSettings.load({}, home).context is None


@pytest.mark.parametrize(
    ("socket_mode", "mode"), [(0o666, 0o755), (0o660, 0o750), (0o644, 0o700), (0o600, 0o700)]
)
def test_the_directory_follows_who_can_write_to_the_socket(directory, socket_mode, mode):
    """Reading a socket's file gives no access."""
    update(directory)
    directory.with_name("docker.sock").chmod(socket_mode)
    update(directory)
    assert stat.S_IMODE(directory.stat().st_mode) == mode


def test_an_acl_admits_its_user_and_not_the_group(tmp_path):
    """With an ACL, the group's bits of the mode are only a mask."""

    def pack(owner, others):
        entries = ((1, owner, -1), (2, others, os.getuid()), (4, 0, -1), (16, others, -1))
        return struct.pack("<I", 2) + b"".join(
            struct.pack("<HHi", *entry) for entry in (*entries, (32, 0, -1))
        )

    access = SocketAccess(os.getuid(), os.getgid(), 0o660, pack(6, 6))
    access.apply_to(tmp_path)
    assert SocketAccess.read(tmp_path) == replace(access, mode=0o750, acl=pack(7, 5))
    replace(access, acl=b"").apply_to(tmp_path)
    assert SocketAccess.read(tmp_path) == replace(access, mode=0o750, acl=b"")
