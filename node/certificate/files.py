"""Loads the node's certificate files, reloads them when they change, and replaces them."""

from __future__ import annotations

import asyncio
import threading
from dataclasses import replace

from dray.access.certificate_info import should_use_previous_certificate
from dray.access.files import write_certificate
from dray.errors import FailedPrecondition
from dray.tls import Tls, TlsFiles
from dray.utils.atomic_files import write_file


class CertificateStore:
    """The node's certificate. Any thread may use it."""

    def __init__(self, files: TlsFiles) -> None:
        """Read the files. Blocks on the disk.

        Raises:
            FailedPrecondition: They do not hold a certificate with its key.
        """
        self.files = files
        self._previous_cert_path = files.key.with_name("previous.pem")  # certificate and key
        self.load_error = ""
        """Why the files are unusable, so that the last good certificate is used; or empty."""
        self._lock = threading.Lock()
        self._files_fingerprint = self._fingerprint_files()
        self._tls = files.read()

    async def read_async(self) -> Tls:
        """Return the certificate for a new connection, without blocking the event loop."""
        return await asyncio.to_thread(self.read)

    def read(self) -> Tls:
        """Return the certificate in the files, or the last good one. Blocks on the disk."""
        with self._lock:
            stamp = self._fingerprint_files()
            if stamp != self._files_fingerprint:
                self._files_fingerprint = stamp
                try:
                    self._tls, self.load_error = self.files.read(), ""
                except FailedPrecondition as error:
                    self.load_error = f"{error.message}; the previous certificate stays in use"
            return self._tls

    def replace(self, tls: Tls) -> None:
        """Write another certificate into the files, and keep the old one. Blocks on the disk.

        Raises:
            DrayError: They cannot be written; the old certificate stays.
        """
        old = self.read()
        with self._lock:
            write_file(self._previous_cert_path, old.cert + old.key)
            write_certificate(self.files, tls)

    def restore_previous_if_valid(self, now_unix_s: float) -> bool:
        """Swap in the previous certificate if it is valid now and the current one is not.

        Blocks on the disk. Returns whether they were swapped.

        Raises:
            DrayError: The files cannot be written.
        """
        current = self.read()
        try:
            previous = replace(
                self.files, cert=self._previous_cert_path, key=self._previous_cert_path
            ).read()
        except FailedPrecondition:
            return False
        if not should_use_previous_certificate(previous.cert, current.cert, current.ca, now_unix_s):
            return False
        self.replace(previous)
        return True

    def _fingerprint_files(self) -> tuple[tuple[int, int, int], ...]:
        """Return a fingerprint of the files; take it before reading, to miss no change."""
        stamps = []
        for path in (self.files.cert, self.files.key, self.files.ca):
            try:
                status = path.stat()
                stamps.append((status.st_ino, status.st_mtime_ns, status.st_size))
            except OSError:  # the file is optional
                stamps.append((0, 0, 0))
        return tuple(stamps)
