"""Implements the client's call that starts, stops, restarts or removes services."""

from __future__ import annotations

from collections.abc import Sequence

from dray import views
from dray.api.v1 import cluster_pb2
from dray.client.unary import DEFAULT_WRITE, UnaryCalls, Write
from dray.convert import to_proto


class ControlCalls(UnaryCalls):
    """The call of a client that does what `dray start`, `stop`, `restart` and `down` do."""

    async def control_services(
        self,
        project: str,
        action: views.ServiceAction,
        services: Sequence[str] = (),
        write: Write = DEFAULT_WRITE,
        *,
        selection: views.ServiceSelection | None = None,
        includes_orphans: bool = False,
        skip_dependents: bool = False,
        accepts_data_loss: bool = False,
    ) -> views.ControlServicesResponse:
        """Start, stop, restart or remove the named services, or all, as the commands do.

        Args:
            selection: The services of a Compose file; without names, others stay as they are.
            includes_orphans: Also act on the services that the file does not have.
            skip_dependents: A restart leaves out those that depend on them with `restart: true`.
            accepts_data_loss: Go on if that deletes a database in a container, or might.

        Raises:
            FailedPrecondition: With `context["data_loss"]`, it needs `accepts_data_loss`.
        """
        request = cluster_pb2.ControlServicesRequest(
            project=project,
            action=cluster_pb2.ServiceAction.ValueType(action.value),
            services=services,
            selection=to_proto(selection, cluster_pb2.ServiceSelection) if selection else None,
            includes_orphans=includes_orphans,
            skip_dependents=skip_dependents,
            accepts_data_loss=accepts_data_loss,
        )
        return await self._call_write(request, write, views.ControlServicesResponse)
