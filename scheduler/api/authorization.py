"""Authenticates, authorizes and logs each call, and checks an open stream's caller again."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, Final, TypeAlias

from dray.access.identity import Identity, IdentityKind
from dray.daemon.log import SummaryLogLine, log_summary_line
from dray.errors import FailedPrecondition, InvalidRequest, PermissionDenied
from dray.model import SlotKey
from dray.names import ID_BYTES, TaskId, id_text
from dray.scheduler.access.callers import read_peer_host
from dray.scheduler.access.core.lost_rights import has_lost_rights
from dray.scheduler.access.core.permissions import Caller, Rule
from dray.scheduler.api.audit import extract_request_fields, extract_task_fields
from dray.scheduler.api.response_filter import filter_errors
from dray.scheduler.application.feature import Application
from dray.scheduler.application.rpc import CURRENT_CALL, AuthorizedCall, Routing, Rpc
from dray.scheduler.nodes.relays import RELAY_TENANT
from dray.scheduler.nodes.roles import scheduler_hosts
from dray.scheduler.state.core.lookup import project_of_request
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import Role

_VERSION_PARTS_MAX: Final = 4

Rechecks: TypeAlias = list[Callable[[], None]]
"""The checks to repeat while a stream is open."""


class CallAuthorizer:
    """Admits the calls of one scheduler."""

    def __init__(self, app: Application) -> None:
        self._environment = app.environment
        self._states = app.states

    @contextlib.contextmanager
    def authorize_and_log(
        self, rpc: Rpc, request: Any, context: Any, rechecks: Rechecks | None = None
    ) -> Iterator[None]:
        """Authorize a call and check its header, and log one line when it ends.

        A stream is also logged when it opens, and is authorized again for as long as it is open.

        Raises:
            PermissionDenied: The caller may not make this call.
            DrayError: The client means another cluster, or is too old.
        """
        fields = extract_request_fields(request, project_of_request(request))
        environment = self._environment
        with log_summary_line(
            environment.log,
            "call",
            environment.clock,
            method=rpc.method,
            peer=str(context.peer()),
            **fields,
        ) as line:
            caller = self._authenticate(request, context, line)
            # A scheduler that forwards a call has already logged its user.
            if (identity := caller.identity) and identity.kind is not IdentityKind.SCHEDULER:
                line.add(user=identity.name, **(caller.key_login or {}))
            is_from_task = caller.task_access is not None
            line.is_routine = is_from_task and Rule.TASK_READ in rpc.rules  # polled by its socket
            line.add(**extract_task_fields(request, self._find_slot, is_from_task=is_from_task))
            header = request.header
            _check_header(environment.mirror.snapshot, header.cluster_id, header.version)
            _authorize_request(caller, rpc, request)

            def authorize_late(project: str) -> None:
                assert project
                assert rpc.routing is Routing.LOCAL
                line.fields["project"] = project
                rpc.authorize(self._authenticate(request, context, line), project)

            CURRENT_CALL.set(AuthorizedCall(caller, read_peer_host(context), authorize_late))
            if rechecks is not None:
                environment.log.info("stream opened", **line.fields)
                if _is_scheduler(caller):
                    opener = self._find_forwarded_user(request) or caller
                    identify = partial(self._identify_forwarded, opener, request, context, line)
                else:
                    opener, identify = caller, partial(self._authenticate, request, context, line)
                if opener.user and opener.user.role is Role.TENANT:
                    RELAY_TENANT.set(opener.user.name)
                rechecks.append(partial(self._reauthorize, opener, identify, rpc, request, line))
            with filter_errors(caller, lambda: environment.mirror.snapshot):
                yield

    def _authenticate(self, request: Any, context: Any, line: SummaryLogLine) -> Caller:
        authenticator = self._environment.authenticator
        if authenticator is None:
            return Caller()
        try:
            return authenticator.authenticate_request(request, context)
        except PermissionDenied as error:
            if name := error.context.get("caller"):
                line.fields.setdefault("user", name)
            raise

    def _reauthorize(
        self,
        opener: Caller,
        identify: Callable[[], Caller],
        rpc: Rpc,
        request: Any,
        line: SummaryLogLine,
    ) -> None:
        """Raise PermissionDenied if a stream's caller has fewer rights than when it was opened."""
        try:
            caller = identify()
            _authorize_request(caller, rpc, request)
            # Responses are filtered by the opener's rights, so being authorized is not enough.
            if opener.user and caller.user and has_lost_rights(opener.user, caller.user):
                raise PermissionDenied(
                    f"the rights of {opener.user.name} were reduced while this call was open",
                    hint="run the command again; `dray whoami` shows your rights",
                )
        except PermissionDenied as error:
            self._environment.log.warning("stream revoked", **line.fields, reason=error.message)
            raise

    def _identify_forwarded(
        self, opener: Caller, request: Any, context: Any, line: SummaryLogLine
    ) -> Caller:
        """Return the current rights of the user whose stream another scheduler forwards."""
        snapshot = self._environment.mirror.snapshot
        # A running manager keeps its connections during a CA rotation, with the old certificate.
        if read_peer_host(context) not in scheduler_hosts(snapshot):
            self._authenticate(request, context, line)
        return self._find_forwarded_user(request) or opener

    def _find_forwarded_user(self, request: Any) -> Caller | None:
        """Return the user for whom another scheduler calls.

        The leader rechecks that user too, since the other scheduler may be cut off from the store.
        """
        identity = Identity.parse(request.header.caller)
        if identity is None or identity.kind is not IdentityKind.USER:
            return None
        return Caller(identity, self._environment.mirror.snapshot.users.get(identity.name))

    def _find_slot(self, task_id: TaskId) -> SlotKey | None:
        return self._states.current().task_index.slot_of(task_id)


def _is_scheduler(caller: Caller) -> bool:
    return caller.identity is not None and caller.identity.kind is IdentityKind.SCHEDULER


def _authorize_request(caller: Caller, rpc: Rpc, request: Any) -> None:
    node = getattr(request, "node", "")
    rpc.authorize(caller, project_of_request(request), node if isinstance(node, str) else "")


def _check_header(snapshot: Snapshot, cluster_id: bytes, version: str) -> None:
    """Refuse a client that expects another cluster, or is too old for this one.

    Raises:
        FailedPrecondition: It is one of the two.
        InvalidRequest: The cluster's id is malformed.
    """
    if cluster_id:
        if len(cluster_id) != ID_BYTES:
            raise InvalidRequest("header.cluster_id must have 16 bytes, or none")
        expected = id_text(cluster_id)
        if expected != snapshot.cluster.cluster_id:
            raise FailedPrecondition(
                f"this is cluster {snapshot.cluster.cluster_id}, not {expected}",
                hint="pass a scheduler of the intended cluster with --host",
            )
    minimum = snapshot.cluster.min_version
    if version and minimum and _parse_version(version) < _parse_version(minimum):
        raise FailedPrecondition(
            f"dray {version} is older than {minimum}, the oldest version that this cluster accepts",
            hint="upgrade the client",
        )


def _parse_version(version: str) -> tuple[int, ...]:
    """Return the numbers at the beginning of a version: "0.3.1.dev0" is (0, 3, 1)."""
    numbers = []
    for part in version.split(".")[:_VERSION_PARTS_MAX]:
        if not part.isdecimal():
            break
        numbers.append(int(part))
    return tuple(numbers)
