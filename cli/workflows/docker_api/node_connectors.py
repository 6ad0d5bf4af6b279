"""Chooses the credentials for each caller of the Docker API on a node's sockets.

    root on the host      root's `dray login`, as for any command that root runs
    a task                the user who deployed it; the scheduler authorizes each call

Without a login the node's certificate is presented: the scheduler then reports what is missing, and
a cluster without certificates admits everybody.
"""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from dray.cli.base.context import Context
from dray.cli.base.settings import CliSettings
from dray.cli.workflows.docker_api.connector import ContextConnector
from dray.contexts.settings import DEFAULT_HOSTS
from dray.names import TaskId
from dray.node.agent.disk.data_directory import DataDirectory

if TYPE_CHECKING:
    from dray.node.settings import NodeSettings


class NodeConnectorFactory:
    """The local node's settings for connecting to its cluster."""

    def __init__(self, context: Context, found: NodeSettings) -> None:
        """Take the cluster's addresses and certificates from the node daemon's settings.

        Args:
            context: The command's context, which is root's.
        """
        self._node_storage = DataDirectory(found.data_dir)
        files = found.tls_files
        self._context = context
        self._node_settings = replace(
            context.settings,
            hosts=tuple(found.scheduler),
            insecure=found.insecure,
            tls_cert=files.cert if files else None,
            tls_key=files.key if files else None,
            tls_ca=files.ca if files else None,
            context=None,
            key_login=None,
            problem=None,
        )
        self.engine_socket_path = Path(found.docker_host.removeprefix("unix://"))

    def context_for_caller(self, task: TaskId | None) -> Context:
        """Return the connection settings for a task, or for root if `task` is None. Blocks.

        Raises:
            UsageError: Root's settings are wrong.
            DrayError: What the node daemon knows of the cluster cannot be read.
        """
        if task is None:  # somebody may have logged in since the last call
            root_settings = CliSettings.load({}, dict(self._context.settings.environment))
            if (
                root_settings.context
                or root_settings.problem
                or root_settings.tls_cert
                or root_settings.hosts != DEFAULT_HOSTS
            ):
                return replace(self._context, settings=root_settings)
        config = self._node_storage.read_config()  # schedulers come and go
        schedulers = config.schedulers if config else ()
        hosts = tuple(dict.fromkeys((*self._node_settings.hosts, *schedulers)))
        return replace(self._context, settings=replace(self._node_settings, hosts=hosts))

    def connector_for_caller(self, task: TaskId | None) -> ContextConnector:
        """Return a connector that calls `context_for_caller` on every reconnect. Blocks."""
        return ContextConnector(
            self.context_for_caller(task), task, lambda *_: self.context_for_caller(task)
        )
