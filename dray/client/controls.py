"""Implements the client's calls that scale, start, stop, restart or remove services."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from dray import views
from dray.api.v1 import cluster_pb2
from dray.client.unary import DEFAULT_WRITE, UnaryCalls, Write
from dray.convert import to_proto


class ControlCalls(UnaryCalls):
    """The calls of a client that change which services run, but not their content."""

    async def scale_services(
        self,
        project: str,
        replicas: Mapping[str, int],
        write: Write = DEFAULT_WRITE,
        *,
        is_stop: bool = False,
        stays_stopped: bool = False,
    ) -> views.ScaleServicesResponse:
        """Change the number of replicas of services; no task is replaced.

        Args:
            is_stop: Services that are scaled to 0 keep their number as `stopped_replicas`.
            stays_stopped: `dray start` starts those only by name.
        """
        request = cluster_pb2.ScaleServicesRequest(
            project=project, is_stop=is_stop, stays_stopped=stays_stopped
        )
        for service, number in sorted(replicas.items()):
            request.scales.add(service=service, replicas=number)
        return await self._call_write(request, write, views.ScaleServicesResponse)

    async def restart_services(
        self,
        project: str,
        services: Sequence[str] = (),
        write: Write = DEFAULT_WRITE,
        *,
        skip_dependents: bool = False,
        in_place: bool = True,
    ) -> views.RestartServicesResponse:
        """Restart the containers of the named services, or of all, in turn; stopped ones start.

        Args:
            skip_dependents: Leave out the services that depend on them with `restart: true`.
            in_place: No effect: every restart keeps the containers.
        """
        request = cluster_pb2.RestartServicesRequest(
            project=project, services=services, skip_dependents=skip_dependents, in_place=in_place
        )
        return await self._call_write(request, write, views.RestartServicesResponse)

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
