"""Keeps a manager's files for etcd as the store says, while the authority of etcd is replaced.

The files are those of `dray.access.lineage`. No server of etcd starts again but to forget an
authority, and then one after the other.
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

from dray.access.authority import Authority, authority_ids, key_pem, life_of, signer_id
from dray.access.identity import SERVER_NAME, Identity, IdentityKind
from dray.access.lineage import (
    Lineage,
    Started,
    endorsements_of,
    trusted_ids,
)
from dray.atomic_files import write_file
from dray.clock import Clock
from dray.errors import DrayError, InvalidRequest, Unavailable
from dray.log import Logger
from dray.names import SchedulerId
from dray.scheduler.access.certificates import opened
from dray.scheduler.access.core.store_authority import Held, has_turn, store_ids
from dray.scheduler.api.core.sealing import Sealer
from dray.scheduler.store.core.records import AuthorityRecord
from dray.scheduler.store.interface import Store
from dray.scheduler.store.mirror import Mirror
from dray.scheduler.store.own_entry import tell
from dray.tls import Tls, TlsFiles

__all__ = ["StoreIdentity", "stop_etcd"]

_EVERY_S: Final = 1.0
_AT_REST_S: Final = 10.0  # while nothing is being replaced
_AGAIN_S: Final = 30.0  # after a failure to write the files


class StoreIdentity:
    """The files of one manager."""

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
        """Change nothing yet.

        Args:
            files: What the scheduler shows to etcd, and this machine's etcd to everybody.
            scheduler_id: This scheduler.
            sealer: Opens the authority's key.
            store: Where the entries of schedulers are.
            show: Lets the scheduler's clients of etcd show other certificates from now on.
            all_answer: Returns whether all servers of etcd do.
            log: Gets a line when the files change, or etcd starts again.
        """
        self._files = files
        self._scheduler_id = scheduler_id
        self._sealer = sealer
        self._store = store
        self._show = show
        self._all_answer = all_answer
        self._log = log
        self._ended = 0  # the process of etcd that was told to end

    async def run(self, mirror: Mirror, clock: Clock) -> None:
        """Follow the store until cancelled."""
        while True:
            seen, most_s = mirror.revision, _EVERY_S
            try:
                if await self._follow(mirror, clock.unix_s()):
                    most_s = _AT_REST_S
            except Unavailable:
                pass  # the store is being listed, or does not answer
            except (DrayError, OSError) as error:
                self._log.warning("etcd's new authority is not in use", error=str(error))
                await clock.sleep(_AGAIN_S)
            await mirror.rest(seen, clock, _EVERY_S, most_s)

    async def _follow(self, mirror: Mirror, now_unix_s: float) -> bool:
        """Do what is due; return whether files and etcd are as the store says."""
        record = mirror.snapshot.authority
        if record is None or not record.store:
            return True
        wanted = store_ids(record)
        if await asyncio.to_thread(self._trusted) != wanted:
            await asyncio.to_thread(self._write, record, now_unix_s)
            await self._show(await asyncio.to_thread(self._files.read))
            self._log.info("certificates of etcd written", authority=wanted[0])
        started = await asyncio.to_thread(Started.read, self._files.ca)
        if started is None:  # by an older release: it does not take part
            return True
        signer = signer_id(await asyncio.to_thread(self._files.cert.read_bytes))
        held = Held(signer, started.trusted)
        await tell(self._store, mirror, self._scheduler_id, held.told)
        if (signer, *started.trusted) == (wanted[0], *wanted):
            return True
        if started.pid == self._ended or not has_turn(mirror.snapshot, self._scheduler_id):
            return False
        if await self._all_answer():
            self._ended = started.pid
            await asyncio.to_thread(_end_etcd, started.pid)
            self._log.info("etcd starts again without its old authority", pid=started.pid)
        return False

    def _trusted(self) -> tuple[str, ...]:
        return trusted_ids(self._files.ca.read_bytes())

    def _write(self, record: AuthorityRecord, now_unix_s: float) -> None:
        """Write the files; the authorities last, since they say that all is done."""
        authorities = [opened(each, self._sealer) for each in record.store]
        lineage = Lineage.of(authorities, now_unix_s)
        old = self._files.cert.read_bytes()
        # Servers that are still to forget an older authority trust nothing else: until then they
        # need its endorsement.
        if signer_id(old) != store_ids(record)[0]:
            certificate = _signed_anew(old, lineage.authority, now_unix_s)
            known, last = lineage.endorsements, self._last_authority()
            if last is not None and authority_ids(last.pem)[0] not in store_ids(record):
                # This manager was off while it was replaced.
                known += last.endorse(authorities[-1].key.public_key(), now_unix_s)
            chain = endorsements_of(lineage.authority, known + old)
            write_file(self._files.cert, certificate + chain)
        write_file(self._files.ca.with_suffix(".key"), key_pem(lineage.authority.key))
        write_file(self._files.ca, lineage.pem)

    def _last_authority(self) -> Authority | None:
        """Return the one that has signed here last; None: an earlier try has written half of it."""
        try:
            pem, key = self._files.ca.read_bytes(), self._files.ca.with_suffix(".key").read_bytes()
            return Authority.from_pem(pem, key)
        except (FileNotFoundError, InvalidRequest):
            return None


def _signed_anew(certificate: bytes, authority: Authority, now_unix_s: float) -> bytes:
    """Return a server's certificate, for the same key and names, from another authority."""
    parsed = x509.load_pem_x509_certificate(certificate)
    names = parsed.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    addresses = [str(each) for each in names.get_values_for_type(x509.IPAddress)]
    hosts = [each for each in names.get_values_for_type(x509.DNSName) if each != SERVER_NAME]
    key = parsed.public_key()
    return authority.certify(
        key,  # type: ignore[arg-type]  # all keys of dray's are of one kind
        Identity(IdentityKind.SCHEDULER, addresses[0]),
        now_unix_s,
        valid_s=life_of(certificate).length_s,
        hosts=(*addresses, *hosts),
    )


def stop_etcd(files: TlsFiles) -> None:
    """Stop the etcd that shows these files, if it is known to run. Blocks on the disk."""
    if (started := Started.read(files.ca)) is not None:
        _end_etcd(started.pid)


def _end_etcd(pid: int) -> None:
    """End this machine's etcd, which whoever runs the daemons starts again."""
    with contextlib.suppress(FileNotFoundError, ProcessLookupError):
        if Path(f"/proc/{pid}/comm").read_text().strip() == "etcd":
            os.kill(pid, signal.SIGTERM)
