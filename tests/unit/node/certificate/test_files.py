"""Certificate files are reloaded when they change, and certificate and key always match."""

import os

import pytest

from dray.access.authority import CertificateAuthority, generate_private_key, private_key_to_pem
from dray.access.files import write_certificate
from dray.access.identity import SCHEDULER_TLS_SERVER_NAME, Identity, IdentityKind
from dray.clock import SystemClock
from dray.errors import DrayError, FailedPrecondition
from dray.node.certificate.files import CertificateStore
from dray.tls import Tls, TlsFiles

NOW_S = SystemClock().unix_s()
AUTHORITY = CertificateAuthority.new(NOW_S)


def issued():
    """Return a new certificate."""
    key = generate_private_key()
    identity = Identity(IdentityKind.NODE, "n1")
    return Tls(
        AUTHORITY.issue_certificate(key.public_key(), identity, NOW_S),
        private_key_to_pem(key),
        AUTHORITY.pem,
        SCHEDULER_TLS_SERVER_NAME,
    )


@pytest.fixture(name="files")
def _files(tmp_path):
    return TlsFiles(tmp_path / "cert.pem", tmp_path / "key.pem", tmp_path / "ca.pem")


def apart(files, tls):
    """Write three files, as an operator does."""
    files.cert.write_bytes(tls.cert)
    files.key.write_bytes(tls.key)
    files.ca.write_bytes(tls.ca)


def test_changed_files_are_reloaded_and_broken_ones_keep_the_last_certificate(files):
    """A broken one is not: what was there before counts, and why is said."""
    first, second = issued(), issued()
    apart(files, first)
    certificate = CertificateStore(files)
    assert certificate.read() == first
    apart(files, second)
    assert certificate.read() == second
    files.cert.write_bytes(first.cert)
    assert certificate.read() == second
    assert "key.pem is not the unencrypted PEM key" in certificate.load_error
    files.key.write_bytes(first.key)
    assert certificate.read() == first
    assert certificate.load_error == ""
    files.key.unlink()
    assert certificate.read() == first
    assert "No such file" in certificate.load_error


def test_broken_certificate_files_at_startup_are_an_error(files):
    """There is nothing to go on with."""
    with pytest.raises(FailedPrecondition):
        CertificateStore(files)


def test_certificate_and_key_are_hard_links_to_one_0600_file(files):
    """Three files become two, which only root reads."""
    for tls in (issued(), issued(), issued()):
        write_certificate(files, tls)
        assert files.read() == tls
        assert files.cert.samefile(files.key)
        assert files.key.stat().st_mode & 0o777 == 0o600


@pytest.mark.parametrize("is_apart", [True, False], ids=["three files", "two files"])
def test_a_power_cut_always_leaves_a_matching_certificate_and_key(files, monkeypatch, is_apart):
    """After each step that the disk sees, the old or the new certificate has its key."""
    old, new = issued(), issued()
    apart(files, old)
    if not is_apart:
        write_certificate(files, old)
    steps = []

    def replace(source, target):
        steps.append(target)
        if len(steps) == cut:
            raise OSError(5, "the power is off")
        original(source, target)

    original = os.replace
    monkeypatch.setattr(os, "replace", replace)
    for cut in range(1, 10):
        steps.clear()
        try:
            write_certificate(files, new)
        except DrayError:
            assert files.read().cert == old.cert
            continue
        assert files.read().cert == new.cert
        assert cut == (5 if is_apart else 3)
        return
    pytest.fail("it never ends")
