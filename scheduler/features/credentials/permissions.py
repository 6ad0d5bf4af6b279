"""Tells a caller which RPCs it may call, so that a user interface offers no others."""

from __future__ import annotations

from typing import Final

from dray.api.v1 import cluster_pb2
from dray.errors import InvalidRequest, PermissionDenied
from dray.scheduler.access.core.permissions import Caller, Right
from dray.scheduler.application.feature import Application, Handlers
from dray.scheduler.application.rpc import CURRENT_CALL, Routing, Rpc, list_rpcs
from dray.scheduler.state.environment import HandlerResult
from dray.views import CheckPermissionsResponse, ProjectPermissions

METHODS_MAX: Final = 32
PROJECTS_MAX: Final = 256
_NAME_CHARS_MAX: Final = 1_024


class PermissionHandlers(Handlers):
    """Responds from the declarations that authorize the calls themselves."""

    def __init__(self, app: Application) -> None:
        super().__init__(app)
        self._rpc_by_method = {
            rpc.method: rpc
            for feature in app.features
            for handlers in feature.handlers
            for rpc, _ in list_rpcs(handlers)
        }

    @Rpc("CheckPermissions", Right.READ, Routing.LOCAL)  # the leader would see another caller
    async def _check(self, request: cluster_pb2.CheckPermissionsRequest) -> HandlerResult:
        if len(request.methods) > METHODS_MAX or len(request.projects) > PROJECTS_MAX:
            raise InvalidRequest(f"name at most {METHODS_MAX} RPCs and {PROJECTS_MAX} projects")
        if any(len(project) > _NAME_CHARS_MAX for project in request.projects):
            raise InvalidRequest(f"a project's name is longer than {_NAME_CHARS_MAX} characters")
        caller = CURRENT_CALL.get().caller
        rpcs = [rpc for name in request.methods if (rpc := self._rpc_by_method.get(name))]
        permissions = tuple(
            ProjectPermissions(
                project, tuple(rpc.method for rpc in rpcs if _is_allowed(rpc, caller, project))
            )
            for project in request.projects
        )
        response = CheckPermissionsResponse(permissions=permissions)
        return HandlerResult(response, self._states.current())


def _is_allowed(rpc: Rpc, caller: Caller, project: str) -> bool:
    try:
        rpc.authorize(caller, project)
    except PermissionDenied:
        return False
    return True
