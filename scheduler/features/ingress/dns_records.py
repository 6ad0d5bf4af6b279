"""Sets ACME DNS-01 challenge records for wildcard names.

If the `acme_dns` command is set, it is called as by lego's `exec` provider
(https://go-acme.github.io/lego/dns/exec): `COMMAND present|cleanup NAME VALUE`. Otherwise the
zone's provider is called, but only for a wildcard that an admin has handed over.
"""

from __future__ import annotations

import shlex
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from typing import Final

from dray.clock import Clock
from dray.daemon.log import Logger
from dray.errors import FailedPrecondition
from dray.scheduler.features.ingress.dns.core.jobs import CHALLENGE_LABEL, Job
from dray.scheduler.features.ingress.dns.core.zones import find_zone_of
from dray.scheduler.features.ingress.dns.runner import run_jobs
from dray.scheduler.store.core.dns_records import DnsZoneRecord
from dray.scheduler.store.core.sealing import Sealer
from dray.scheduler.store.mirror import StoreCache
from dray.utils.processes import run_and_get_error

COMMAND_TIMEOUT_S: Final = 300.0  # per call, which includes waiting for DNS propagation
PROPAGATION_S: Final = 60.0  # until all name servers of a provider have a new record


class DnsRecords:
    """Creates and removes TXT records."""

    def __init__(
        self, command: str, mirror: StoreCache, sealer: Sealer, clock: Clock, log: Logger
    ) -> None:
        """Split `command` as a shell would; empty: no command is configured."""
        self._argv = shlex.split(command)
        self._mirror = mirror
        self._sealer = sealer
        self._clock = clock
        self._log = log

    @asynccontextmanager
    async def temporary_txt_record(self, name: str, value: str) -> AsyncIterator[None]:
        """Create a TXT record, and remove it when the block exits.

        Args:
            name: "_acme-challenge.shop.example.com".
            value: Its text.

        Raises:
            FailedPrecondition: There is no way to set it, or that has failed.
        """
        wildcard = "*" + name.removeprefix(CHALLENGE_LABEL)
        if self._argv:
            change = partial(self._run_command, name, value)
        elif zone := find_zone_of(self._mirror.snapshot, wildcard):
            change = partial(self._call_provider, zone, name, value)
        else:
            raise FailedPrecondition(
                "a wildcard name needs a DNS-01 challenge: hand it over with "
                f"`dray ingress dns add '{wildcard}'`, or supply a certificate"
            )
        try:
            if failure := await change(is_added=True):
                raise FailedPrecondition(failure)
            yield
        finally:
            if failure := await change(is_added=False):
                self._log.warning("a DNS record was not removed", name=name, error=failure)

    async def _run_command(self, name: str, value: str, *, is_added: bool) -> str:
        argv = [*self._argv, "present" if is_added else "cleanup", f"{name}.", value]
        failure = await run_and_get_error(argv, COMMAND_TIMEOUT_S)
        return failure and f"acme_dns failed: {failure}"

    async def _call_provider(
        self, zone: DnsZoneRecord, name: str, value: str, *, is_added: bool
    ) -> str:
        job = Job(name, added_text=value) if is_added else Job(name, removed_text=value)
        (outcome,) = await run_jobs(zone, self._sealer, [job])
        if is_added and not outcome.error:
            await self._clock.sleep(PROPAGATION_S)
        return outcome.error and f"{name} at {zone.provider}: {outcome.error}"
