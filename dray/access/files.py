"""Writes a certificate and its key atomically, so that a power failure leaves a matching pair."""

from __future__ import annotations

from dray.errors import FailedPrecondition
from dray.tls import Tls, TlsFiles
from dray.utils.atomic_files import link_file, write_file


def write_certificate(files: TlsFiles, tls: Tls) -> None:
    """Replace a certificate, its key and the CA bundle.

    Two files cannot be replaced atomically, so the key file also holds the certificate, and the
    certificate path becomes a symlink to it. Readers always find a matching pair. Blocks on the
    disk.

    Raises:
        DrayError: A file cannot be written; the old pair stays.
    """
    write_file(files.ca, tls.ca)
    if not _are_cert_and_key_one_file(files):
        _merge_into_key_file(files)
    write_file(files.key, tls.cert + tls.key)
    if not _are_cert_and_key_one_file(files):  # there was no pair to merge
        link_file(files.cert, files.key)


def _merge_into_key_file(files: TlsFiles) -> None:
    """Merge the current certificate and key into one file; do nothing without a valid pair."""
    try:
        old = files.read()
    except FailedPrecondition:  # there is no valid pair to preserve
        return
    write_file(files.key, old.cert + old.key)
    link_file(files.cert, files.key)


def _are_cert_and_key_one_file(files: TlsFiles) -> bool:
    try:
        return files.cert.samefile(files.key)
    except OSError:  # one of them is missing
        return False
