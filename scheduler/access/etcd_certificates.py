"""Updates a manager's etcd certificate files during rotation of etcd's CA.

`dray.access.ca_rotation` describes the files. An etcd server restarts only to stop trusting a
retired CA, and servers restart one at a time.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Final

from cryptography import x509

from dray.access.authority import CertificateAuthority, private_key_to_pem
from dray.access.ca_rotation import (
    CaBundle,
    EtcdStartRecord,
    build_cross_signed_chain,
    get_trusted_ca_ids,
)
from dray.access.certificate_info import read_ca_ids, read_issuer_id, read_validity
from dray.access.identity import SCHEDULER_TLS_SERVER_NAME, Identity, IdentityKind
from dray.clock import Clock
from dray.daemon.log import Logger
from dray.errors import DrayError, InvalidRequest, Unavailable
from dray.names import SchedulerId
from dray.scheduler.access.certificates import decrypt_ca
from dray.scheduler.access.core.etcd_ca_rotation import (
    EtcdTlsState,
    etcd_ca_ids,
    is_next_to_restart,
)
from dray.scheduler.store.core.records import AuthorityRecord
from dray.scheduler.store.core.sealing import Sealer
from dray.scheduler.store.interface import Store
from dray.scheduler.store.mirror import StoreCache
from dray.scheduler.store.registration import update_scheduler_record
from dray.tls import Tls, TlsFiles
from dray.utils.atomic_files import write_file

_POLL_INTERVAL_S: Final = 1.0
_IDLE_POLL_INTERVAL_S: Final = 10.0  # while no rotation is in progress
_RETRY_INTERVAL_S: Final = 30.0  # after a failure to write the files


class EtcdCertificateSync:
    """Keeps one manager's etcd certificate files in sync with the store."""

    def __init__(
        self,
        files: TlsFiles,
        scheduler_id: SchedulerId,
        sealer: Sealer,
        store: Store,
        show: Callable[[Tls], Awaitable[None]],
        all_answer: Callable[[], Awaitable[bool]],
        log: Logger,
    ) -> None:
        """Store the dependencies; `run` does the work.

        Args:
            files: The TLS files of this host's etcd, also the scheduler's client certificate.
            show: Switches the scheduler's etcd clients to new certificates.
            all_answer: Returns whether all etcd servers respond.
        """
        self._tls_files = files
        self._scheduler_id = scheduler_id
        self._sealer = sealer
        self._store = store
        self._set_client_tls = show
        self._all_servers_respond = all_answer
        self._log = log
        self._terminated_pid = 0  # the etcd process that was sent SIGTERM

    async def run(self, mirror: StoreCache, clock: Clock) -> None:
        """Follow the store until cancelled."""
        while True:
            seen, wait_max_s = mirror.revision, _POLL_INTERVAL_S
            try:
                if await self._sync_with_store(mirror, clock.unix_s()):
                    wait_max_s = _IDLE_POLL_INTERVAL_S
            except Unavailable:
                pass  # the mirror is resyncing, or the store does not respond
            except (DrayError, OSError) as error:
                self._log.warning("etcd's new CA is not in use", error=str(error))
                await clock.sleep(_RETRY_INTERVAL_S)
            await mirror.sleep_until_next_poll(seen, clock, _POLL_INTERVAL_S, wait_max_s)

    async def _sync_with_store(self, mirror: StoreCache, now_unix_s: float) -> bool:
        """Take the next rotation step; return whether the files and etcd match the store."""
        record = mirror.snapshot.authority
        if record is None or not record.store:
            return True
        wanted = etcd_ca_ids(record)
        if await asyncio.to_thread(self._read_trusted_ca_ids) != wanted:
            await asyncio.to_thread(self._write_tls_files, record, now_unix_s)
            await self._set_client_tls(await asyncio.to_thread(self._tls_files.read))
            self._log.info("etcd certificates written", authority=wanted[0])
        started = await asyncio.to_thread(EtcdStartRecord.read, self._tls_files.ca)
        if started is None:  # an older release started etcd: it cannot take part
            return True
        signer = read_issuer_id(await asyncio.to_thread(self._tls_files.cert.read_bytes))
        tls_state = EtcdTlsState(signer, started.trusted)
        await update_scheduler_record(
            self._store, mirror, self._scheduler_id, tls_state.apply_to_record
        )
        if (signer, *started.trusted) == (wanted[0], *wanted):
            return True
        if started.pid == self._terminated_pid or not is_next_to_restart(
            mirror.snapshot, self._scheduler_id
        ):
            return False
        if await self._all_servers_respond():
            self._terminated_pid = started.pid
            await asyncio.to_thread(_end_etcd, started.pid)
            self._log.info("restarting etcd without its old CA", pid=started.pid)
        return False

    def _read_trusted_ca_ids(self) -> tuple[str, ...]:
        return get_trusted_ca_ids(self._tls_files.ca.read_bytes())

    def _write_tls_files(self, record: AuthorityRecord, now_unix_s: float) -> None:
        """Write the files; the CA bundle goes last, because it marks the update as complete."""
        authorities = [decrypt_ca(key, self._sealer) for key in record.store]
        bundle = CaBundle.from_authorities(authorities, now_unix_s)
        old = self._tls_files.cert.read_bytes()
        # Servers that have not restarted yet trust only an older CA, so they need its
        # cross-signature.
        if read_issuer_id(old) != etcd_ca_ids(record)[0]:
            certificate = _reissue_certificate(old, bundle.signing_ca, now_unix_s)
            cross_signatures, local_ca = bundle.cross_signed_certificates, self._read_local_ca()
            if local_ca is not None and read_ca_ids(local_ca.pem)[0] not in etcd_ca_ids(record):
                # This manager was down during the rotation.
                cross_signatures += local_ca.cross_sign(
                    authorities[-1].key.public_key(), now_unix_s
                )
            chain = build_cross_signed_chain(bundle.signing_ca, cross_signatures + old)
            write_file(self._tls_files.cert, certificate + chain)
        write_file(
            self._tls_files.ca.with_suffix(".key"), private_key_to_pem(bundle.signing_ca.key)
        )
        write_file(self._tls_files.ca, bundle.pem)

    def _read_local_ca(self) -> CertificateAuthority | None:
        """Return the CA in the local files; None if an earlier attempt left them half written."""
        try:
            pem, key = (
                self._tls_files.ca.read_bytes(),
                self._tls_files.ca.with_suffix(".key").read_bytes(),
            )
            return CertificateAuthority.from_pem(pem, key)
        except FileNotFoundError, InvalidRequest:
            return None


def _reissue_certificate(
    certificate: bytes, authority: CertificateAuthority, now_unix_s: float
) -> bytes:
    """Reissue a server certificate from another CA, with the same key and names."""
    parsed = x509.load_pem_x509_certificate(certificate)
    names = parsed.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    addresses = [str(ip) for ip in names.get_values_for_type(x509.IPAddress)]
    hosts = [
        name
        for name in names.get_values_for_type(x509.DNSName)
        if name != SCHEDULER_TLS_SERVER_NAME
    ]
    key = parsed.public_key()
    return authority.issue_certificate(
        key,  # type: ignore[arg-type]  # all keys of dray's are of one kind
        Identity(IdentityKind.SCHEDULER, addresses[0]),
        now_unix_s,
        valid_s=read_validity(certificate).lifetime_s,
        hosts=(*addresses, *hosts),
    )


def stop_etcd(files: TlsFiles) -> None:
    """Stop the etcd that uses these files, if it is known to run. Does blocking disk I/O."""
    if (started := EtcdStartRecord.read(files.ca)) is not None:
        _end_etcd(started.pid)


def _end_etcd(pid: int) -> None:
    """Send SIGTERM to the local etcd; its supervisor restarts it."""
    with contextlib.suppress(FileNotFoundError, ProcessLookupError):
        if Path(f"/proc/{pid}/comm").read_text().strip() == "etcd":
            os.kill(pid, signal.SIGTERM)
