"""Handles the RPCs for what a project's image tags mean, and for its registry logins."""

from __future__ import annotations

from dray.api.v1 import cluster_pb2
from dray.model import ContentKind
from dray.names import check_project_name
from dray.scheduler.access.core.permissions import Right
from dray.scheduler.application.feature import Handlers
from dray.scheduler.application.rpc import Routing, Rpc
from dray.scheduler.commands.core.tag_pins import set_tag_pins
from dray.scheduler.state.core.lookup import find_project
from dray.scheduler.state.environment import HandlerResult
from dray.scheduler.store.core.codec import decode_as
from dray.scheduler.store.core.keys import content_key
from dray.scheduler.store.core.records import ContentRecord
from dray.views import ListRegistryLoginsResponse, ListTagPinsResponse, RegistryLogin


class TagHandlers(Handlers):
    """One scheduler's handlers of these RPCs."""

    @Rpc("ListTagPins", Right.READ)
    async def _list_pins(self, request: cluster_pb2.ListTagPinsRequest) -> HandlerResult:
        state = self._states.current()
        pins = state.snapshot.tag_pins.get(check_project_name(request.project), ())
        return HandlerResult(
            ListTagPinsResponse(pins=tuple(pin for pin in pins if pin.pin.digest)), state
        )

    @Rpc("SetTagPins", Right.DEPLOY, Routing.LOCAL)
    async def _set_pins(self, request: cluster_pb2.SetTagPinsRequest) -> HandlerResult:
        digests = {pair.key: pair.value for pair in request.digests}
        return await self._writer.commit_or_dry_run(
            request,
            lambda snapshot, call: set_tag_pins(snapshot, request.project, digests, call),
            is_large=True,
        )

    @Rpc("ListRegistryLogins", Right.READ)
    async def _list_logins(self, request: cluster_pb2.ListRegistryLoginsRequest) -> HandlerResult:
        state, logins = self._states.current(), []
        for ref in find_project(state.snapshot, request.project).contents:
            if ref.kind is ContentKind.REGISTRY_AUTH:
                key = content_key(request.project, ref.kind, ref.key, ref.digest)
                item = (await self._environment.store.get(key)).item
                stored_unix_s = decode_as(item, ContentRecord).created_unix_s if item else 0.0
                logins.append(RegistryLogin(ref.key, stored_unix_s))
        return HandlerResult(ListRegistryLoginsResponse(logins=tuple(logins)), state)
