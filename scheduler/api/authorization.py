"""Authenticates, authorizes and logs each call, and checks an open stream's caller again."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from itertools import islice
from typing import Any, Final, TypeAlias

from google.protobuf.message import Message

from dray.access.identity import Identity, IdentityKind
from dray.daemon.log import SummaryLogLine, log_summary_line
from dray.errors import FailedPrecondition, InvalidRequest, PermissionDenied
from dray.model import SlotKey
from dray.names import ID_BYTES, TaskId, id_text
from dray.scheduler.access.callers import read_peer_host
from dray.scheduler.access.core.permissions import Caller, Rule, has_lost_rights
from dray.scheduler.api.confidential import refuse_hidden_values
from dray.scheduler.api.response_filter import filter_errors
from dray.scheduler.application.feature import Application
from dray.scheduler.application.rpc import CURRENT_CALL, AuthorizedCall, Routing, Rpc
from dray.scheduler.nodes.relays import RELAY_TENANT
from dray.scheduler.nodes.roles import scheduler_hosts
from dray.scheduler.state.core.lookup import project_of_request
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import Role
from dray.wire_versions import find_version_gap

_WIRE_MINOR_WITHOUT_HEADER: Final = 20  # the last one whose clients do not send it

Rechecks: TypeAlias = list[Callable[[], None]]
"""The checks to repeat while a stream is open."""

_VALUE_CHARS_MAX: Final = 256  # requests are logged before they are validated
_ROLE_NAMES: Final = {role.value: role.name.lower() for role in Role}
_TARGETS: Final = ("start.target", "options.target", "target.target")
_PATHS_BY_FIELD: Final = {
    "service": ("service", *(f"{target}.service" for target in _TARGETS)),
    "node": ("node", "node_name", "options.volume.node"),
    "volume": ("volume", "options.volume.name"),
    "image": ("image.reference",),
    "sha256": ("bundle.sha256",),
    "account": ("user", "user.name"),
}
_LIST_PATH_BY_FIELD: Final = {
    "service": "query.services",
    "volume": "removal.volumes",
    "image": "removal.images",
    "projects": "user.projects",
    "allowed": "user.allowed",
}
# What else a call changes, by path. Only fields that cannot hold a credential: no URL, no token id.
_DETAIL_PATHS: Final = frozenset(
    """
    write.dry_run force replace name target.name services scales run to_revision remove_volumes
    remove_absent_services force_replace skip_comparison is_paused spec.branch duration_s hosts
    availability labels labels_removed taints taints_removed protect_labels unprotect_labels
    failover_delay_s zone_failover_delay_s ipv6 is_off rotate_key plain_zones settings
    version rollback kind ttl_s uses_max user.quota oidc.repository removal.build_cache
    user.default_limits user.max_limits remove_volumes_except
    host session_ttl_s provider.issuer provider.client_id mappings client_address
    source_project source_volume source_node selection discards_old_data snapshot_id is_recovery
    action accepts_data_loss
    submission.remove_orphans submission.force_recreate submission.no_compare submission.run
    """.split()  # noqa: SIM905 - a list would take a line for each
)
_DETAIL_PARENTS: Final = frozenset(path.partition(".")[0] for path in _DETAIL_PATHS if "." in path)
_DETAIL_ITEMS_MAX: Final = 32  # of one list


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
            DrayError: The client means another cluster, or it or the leader is too old.
        """
        named = project_of_request(request)
        fields = extract_request_fields(request, named)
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
            _check_cluster_id(environment.mirror.snapshot, request.header.cluster_id)
            _check_versions(environment.mirror.snapshot, request.header)
            _authorize_request(caller, rpc, request)
            refuse_hidden_values(request)

            def authorize_late(project: str) -> None:
                assert project
                assert rpc.routing is Routing.LOCAL
                line.fields["project"] = project
                rpc.authorize(self._authenticate(request, context, line), project)
                CURRENT_CALL.set(replace(CURRENT_CALL.get(), project=project))

            address = read_peer_host(context)
            CURRENT_CALL.set(AuthorizedCall(caller, address, authorize_late, request.header, named))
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


def _check_cluster_id(snapshot: Snapshot, cluster_id: bytes) -> None:
    """Refuse a client that expects another cluster.

    Raises:
        FailedPrecondition: It does.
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


def _check_versions(snapshot: Snapshot, header: Any) -> None:
    """Raise `FailedPrecondition` if the client's dray or the leader's is too old for this one."""
    if header.version:  # otherwise a program speaks the API itself
        wire_minor = header.wire_minor or _WIRE_MINOR_WITHOUT_HEADER
        if error := find_version_gap("this client", wire_minor, "upgrade it"):
            raise error
    leader = snapshot.leader and snapshot.schedulers.get(snapshot.leader.record.scheduler_id)
    if leader and (error := find_version_gap(f"the leader at {leader.address}", leader.wire_minor)):
        raise error


def extract_request_fields(request: Any, project: str) -> dict[str, str]:
    """Return the names in a request. Commands and paths are omitted: they can contain secrets."""
    fields = {"project": project}
    for name, path in _LIST_PATH_BY_FIELD.items():
        fields[name] = ",".join(islice(_read_path(request, path) or (), _VALUE_CHARS_MAX))
    fields["role"] = _ROLE_NAMES.get(_read_path(request, "user.role"), "")
    for name, paths in _PATHS_BY_FIELD.items():
        for path in paths:
            if isinstance(text := _read_path(request, path), str) and text:
                fields[name] = text
    fields["details"] = " ".join(_list_details(request))
    return {name: text[:_VALUE_CHARS_MAX] for name, text in fields.items() if text}


def _list_details(message: Any, prefix: str = "") -> Iterator[str]:
    """Yield `name=value` for the fields of `_DETAIL_PATHS` that are set."""
    for field, value in message.ListFields():
        path = prefix + field.name
        if path in _DETAIL_PATHS:
            yield f"{field.name}={_format_value(field, value)}"
        elif path in _DETAIL_PARENTS and isinstance(value, Message):
            yield from _list_details(value, f"{path}.")


def _format_value(field: Any, value: Any) -> str:
    if isinstance(value, Message):
        return (
            "(" + " ".join(f"{f.name}={_format_value(f, v)}" for f, v in value.ListFields()) + ")"
        )
    if isinstance(value, Sequence) and not isinstance(value, str | bytes):
        return ",".join(_format_value(field, item) for item in islice(value, _DETAIL_ITEMS_MAX))
    if field.enum_type is not None and value in field.enum_type.values_by_number:
        return str(field.enum_type.values_by_number[value].name).lower()
    return str(value)[:_VALUE_CHARS_MAX]


def extract_task_fields(
    request: Any, find_slot: Callable[[TaskId], SlotKey | None], *, is_from_task: bool
) -> dict[str, str]:
    """Resolve a request's task ids: that of its target, and that of the calling task."""
    fields: dict[str, str] = {}
    for target in _TARGETS:
        raw_id = _read_path(request, f"{target}.task_id") or b""
        if len(raw_id) == ID_BYTES and (slot := find_slot(TaskId(id_text(raw_id)))):
            fields.update(project=slot.project, service=slot.service)
    if is_from_task:
        task_id = fields["task_id"] = TaskId(id_text(request.header.for_task))
        if slot := find_slot(task_id):
            fields["task"] = f"{slot.project}/{slot.service}.{slot.slot}"
    return fields


def _read_path(message: Any, path: str) -> Any:
    for name in path.split("."):
        message = getattr(message, name, None)
    return message
