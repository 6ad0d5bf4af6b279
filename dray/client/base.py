"""Holds the state that all client calls share: channels, request headers and the cluster id."""

from __future__ import annotations

import random
from collections.abc import Sequence
from types import TracebackType
from typing import Self

from dray import __version__, views
from dray.addresses import HostPort
from dray.api.v1 import types_pb2
from dray.client.channels import DEFAULT_LIMITS, Channels, ClientLimits
from dray.clock import Clock, SystemClock
from dray.errors import FailedPrecondition
from dray.names import ClusterId, RandomIds, TaskId, id_bytes
from dray.tls import Tls
from dray.wire_versions import WIRE_MINOR, find_version_gap


class ClientCore:
    """Base class of the client: connections and headers, without the API calls.

    Attributes:
        channels: The gRPC channels to the schedulers.
        cluster_id: The cluster that responded first; None before any response.
        clock: Measures the time and waits.
        rng: Draws jitter.
        ids: Generates request ids.
        with_values: Whether calls ask for confidential values, such as those of variables.
    """

    def __init__(
        self,
        hosts: Sequence[HostPort],
        *,
        tls: Tls | None = None,
        insecure: bool = False,
        limits: ClientLimits = DEFAULT_LIMITS,
        clock: Clock | None = None,
        rng: random.Random | None = None,
        for_task: TaskId | None = None,
        web_session: str = "",
    ) -> None:
        """Make a client; it connects on first use.

        Args:
            hosts: Schedulers, tried in turn; any of them serves everything.
            tls: Certificates, or None for plain text.
            insecure: Allow plain text beyond this host.
            limits: Timeouts.
            clock: Measures the time and waits.
            rng: Draws the jitter of retries.
            for_task: The task on whose behalf a node makes all calls.
            web_session: The token of the session for which the dashboard makes all calls.

        Raises:
            FailedPrecondition: Plain text to another host without `insecure`.
        """
        self.clock = clock or SystemClock()
        self.rng = rng or random.Random()
        self.channels = Channels(
            hosts, tls, insecure=insecure, clock=self.clock, rng=self.rng, limits=limits
        )
        self.ids = RandomIds(random.SystemRandom().getrandbits)
        self.with_values = False
        self.cluster_id: ClusterId | None = None
        self.scheduler_addresses: tuple[str, ...] = ()  # as of the last response
        self.public_addresses: tuple[str, ...] = ()  # likewise
        self._on_behalf_of_task_id = id_bytes(for_task) if for_task else b""
        self._web_session = web_session
        self._is_version_checked = False

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        await self.close()

    async def close(self) -> None:
        """Close all connections and cancel all calls. Idempotent."""
        await self.channels.close()

    def header(self) -> types_pb2.RequestHeader:
        """Return the header of a request, with the cluster id once it is known."""
        known = id_bytes(self.cluster_id) if self.cluster_id else b""
        return types_pb2.RequestHeader(
            cluster_id=known,
            version=__version__,
            for_task=self._on_behalf_of_task_id,
            web_session=self._web_session,
            wire_minor=WIRE_MINOR,
            with_values=self.with_values,
        )

    def note(self, header: views.ResponseHeader | None) -> None:
        """Record a response's header; raise if it is another cluster's or too old a release's."""
        if header is None or header.cluster_id is None:
            return
        if self.cluster_id is None:
            self.cluster_id = header.cluster_id
        elif self.cluster_id != header.cluster_id:
            raise FailedPrecondition(
                f"{self.channels.host} belongs to another cluster ({header.cluster_id})",
                hint="use the addresses of one cluster's schedulers only",
            )
        self.scheduler_addresses = header.scheduler_addresses
        self.public_addresses = header.public_addresses
        if header.wire_minor:
            self._check_version(header.wire_minor)

    def _check_version(self, wire_minor: int) -> None:
        """Raise `FailedPrecondition` if the scheduler in use is too old for this client."""
        if error := find_version_gap(f"the scheduler at {self.channels.host}", wire_minor):
            raise error
        self._is_version_checked = True
