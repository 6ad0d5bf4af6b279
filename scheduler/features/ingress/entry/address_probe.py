"""Probes the nodes' public addresses for a proof that they lead to this cluster."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Mapping
from typing import Final

from dray.addresses import HostPort
from dray.cluster.ports import API_PORT
from dray.daemon.failures import log_failure
from dray.errors import DrayError
from dray.scheduler.features.ingress.challenge_probe import find_unready_proxies
from dray.scheduler.features.ingress.entry.core.public_addresses import Probe, list_probes
from dray.scheduler.features.ingress.pem import jwk_thumbprint, load_private_key
from dray.scheduler.state.environment import SchedulerEnvironment
from dray.scheduler.store.core.records import IngressKey
from dray.tls import Tls, client_channel

PROBE_INTERVAL_S: Final = 10.0
CONNECT_TIMEOUT_S: Final = 2.0
PARALLEL_PROBES_MAX: Final = 32


class AddressWatch:
    """Probes the addresses during one leader's term.

    Attributes:
        failures: The failed probes in a row, by address.
    """

    def __init__(self, environment: SchedulerEnvironment) -> None:
        self.failures: dict[str, int] = {}
        self._environment = environment

    async def run(self) -> None:
        """Probe until cancelled."""
        environment = self._environment
        while True:
            with log_failure(environment.log, "public addresses not probed", DrayError):
                probes = list_probes(environment.mirror.snapshot)
                reached = await find_reached_addresses(environment, probes)
                self.failures = {
                    address: 0 if address in reached else self.failures.get(address, 0) + 1
                    for address in probes
                }
            await environment.clock.sleep(PROBE_INTERVAL_S)


async def find_reached_addresses(
    environment: SchedulerEnvironment, probes: Mapping[str, Probe]
) -> set[str]:
    """Return the addresses at which a scheduler or a proxy of this cluster responds.

    Raises:
        DrayError: The ACME account's key cannot be read.
    """
    account, thumbprint = environment.mirror.snapshot.ingress_keys.get(IngressKey.ACCOUNT), ""
    if account and any(probe.challenge_host for probe in probes.values()):
        key = load_private_key(environment.sealer.unseal(account).private_key)
        thumbprint = jwk_thumbprint(key)
    issuer, slots = environment.certificates, asyncio.Semaphore(PARALLEL_PROBES_MAX)

    async def is_reached(address: str, probe: Probe) -> bool:
        async with slots:
            host = probe.challenge_host if thumbprint else ""
            if host and not await find_unready_proxies([address], host, thumbprint):
                return True
            if issuer is None or not probe.has_scheduler:
                return False
            return await has_scheduler(HostPort(address, API_PORT), issuer.client_tls())

    results = await asyncio.gather(*(is_reached(*item) for item in probes.items()))
    return {address for address, result in zip(probes, results, strict=True) if result}


async def has_scheduler(address: HostPort, tls: Tls) -> bool:
    """Return whether the server at an address has a scheduler's certificate from this cluster."""
    async with client_channel(address, tls, has_own_connection=True) as channel:
        with contextlib.suppress(TimeoutError):  # that is the result
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                await channel.channel_ready()
            return True
    return False
