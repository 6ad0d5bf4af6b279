"""Connects `dray.docker_api` to the cluster with a command's settings."""

from __future__ import annotations

from collections.abc import Callable, Hashable
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, replace

from dray.addresses import HostPort
from dray.cli.base.connection import open_client
from dray.cli.base.context import Context, reload_context
from dray.client import Client
from dray.names import TaskId


@dataclass(frozen=True, slots=True)
class ContextConnector:
    """Implements `dray.docker_api.cluster.Connector`.

    Attributes:
        context: The connection settings.
        for_task: The local task on whose behalf it connects, with the node's certificate.
        context_reloader: Returns the settings for reconnecting, from the previous ones and the
            scheduler to try first; blocks.
    """

    context: Context
    for_task: TaskId | None = None
    context_reloader: Callable[[Context, HostPort], Context] = reload_context

    @property
    def key(self) -> Hashable:
        """The addresses and the credentials."""
        settings = self.context.settings
        return settings.hosts, settings.tls_cert, settings.insecure

    @property
    def has_certificate(self) -> bool:
        """Whether it connects with mTLS."""
        return self.context.settings.tls_files is not None

    def connect(self) -> AbstractAsyncContextManager[Client]:
        """Return a context manager that opens a client and closes it."""
        return open_client(self.context, for_task=self.for_task)

    def refresh(self, host: HostPort) -> ContextConnector:
        """Return a connector whose settings were read again. Blocks."""
        return replace(self, context=self.context_reloader(self.context, host))
