"""Authenticates gRPC callers by their client certificate (mTLS), also while a stream is open."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from typing import Any, Final
from urllib.parse import unquote

from dray.access.authority import VerifiedCertificate, verify_issuer
from dray.access.certificate_info import read_ca_ids
from dray.access.identity import (
    LOGIN_HINT,
    RECOVER_ADMIN_HINT,
    REMOVED_NODE_ERROR_KEY,
    Identity,
    IdentityKind,
)
from dray.access.key_proof import compute_key_digest
from dray.clock import Clock, SystemClock, in_step_s
from dray.cluster.docker_sockets import access_of
from dray.errors import DrayError, PermissionDenied
from dray.names import NodeId, id_text
from dray.scheduler.access.core.ca_rotation import ca_id_of
from dray.scheduler.access.core.deploy_keys import authenticate_session
from dray.scheduler.access.core.permissions import Caller
from dray.scheduler.access.core.task_rights import resolve_task_caller
from dray.scheduler.access.core.web_sessions import (
    authenticate_web_session,
    find_enabled_web,
    is_web_server,
)
from dray.scheduler.store.core.snapshot import Snapshot

_CACHED_CERTIFICATES_MAX: Final = 10_000  # certificates that are kept parsed
_CERTIFICATE_TIME_PRECISION_S: Final = 1.0  # certificates have whole seconds
# Daemons keep their connections when they renew, and a wrong clock must not disconnect them all.
_DAEMON_KINDS: Final = (IdentityKind.NODE, IdentityKind.SCHEDULER)

RECHECK_INTERVAL_S: Final = 1.0  # polled, because an expiry changes nothing in the store


def read_peer_host(context: Any) -> str:
    """Return the IP address that a call comes from; gRPC writes "ipv4:HOST:PORT"."""
    peer = context.peer() if hasattr(context, "peer") else ""  # streams in memory have none
    return unquote(peer).partition(":")[2].rpartition(":")[0].strip("[]")


class Authenticator:
    """Identifies the callers of one scheduler."""

    def __init__(
        self, snapshot: Callable[[], Snapshot], *, has_authority: bool, clock: Clock | None = None
    ) -> None:
        """Use `snapshot` to look up users and CAs.

        Args:
            has_authority: The scheduler presents certificates of the cluster CA. Otherwise any
                caller that can connect has full access.
            clock: Decides whether a certificate has expired; None: the system's.
        """
        self._get_snapshot = snapshot
        self._has_ca = has_authority
        self._clock = clock or SystemClock()
        self._verified_certificates: dict[bytes, tuple[VerifiedCertificate, bytes]] = {}

    @property
    def has_ca(self) -> bool:
        """Whether the cluster has a CA, so that only nodes and users who joined have access."""
        return self._has_ca

    def authenticate(self, context: Any) -> Caller:
        """Return the authenticated caller of an RPC.

        Args:
            context: The call's, of gRPC.

        Raises:
            PermissionDenied: The certificate is no longer good.
        """
        if not self._has_ca:
            return Caller()
        snapshot = self._get_snapshot()
        signed, signer = self._verify_certificate(context, snapshot)
        if token_id := _map_token_cas(snapshot).get(signer):  # its holder chose the names
            return Caller(Identity(IdentityKind.TOKEN, token_id))
        if signed.identity is None or signed.identity.kind is IdentityKind.TOKEN:
            raise PermissionDenied("this scheduler does not support this kind of certificate")
        # TLS checks the dates only during the handshake, and a connection can stay open for ever.
        has_expired = self._clock.unix_s() > signed.expires_unix_s
        if signed.identity.kind is IdentityKind.DEPLOY_KEY:
            return authenticate_session(snapshot, signed.identity, has_expired=has_expired)
        if (
            has_expired
            and signed.identity.kind not in _DAEMON_KINDS
            and not self._is_renewed(context, signed, snapshot)
        ):
            raise PermissionDenied(
                f"the certificate of {signed.identity.name} has expired",
                hint=LOGIN_HINT,
                context={"caller": signed.identity.name},
            )
        if signed.identity.kind is not IdentityKind.USER:
            return Caller(signed.identity)
        user = snapshot.users.get(signed.identity.name)
        if (
            user is not None
            and signed.issued_unix_s + _CERTIFICATE_TIME_PRECISION_S < user.valid_from_unix_s
        ):
            raise PermissionDenied(
                f"this certificate of {user.name} is no longer accepted",
                hint=LOGIN_HINT,
                context={"caller": user.name},
            )
        if user is not None and user.node_id and user.node_id not in snapshot.nodes:
            user = None  # an older leader has removed the node, and left its login
        return Caller(signed.identity, user)

    def issuer_ca_id(self, context: Any) -> str:
        """Return the id of the CA that signed a caller's certificate; empty without a cluster CA.

        Raises:
            PermissionDenied: It is no longer trusted.
        """
        if not self._has_ca:
            return ""
        return read_ca_ids(self._verify_certificate(context, self._get_snapshot())[1])[0]

    def check_caller_is_node(self, context: Any, node_id: NodeId) -> None:
        """Check that a `NodeService` call comes from the node that it names.

        Raises:
            PermissionDenied: The caller is not that node, or its certificate is no longer accepted.
        """
        identity = self.authenticate(context).identity
        if identity is None or identity == Identity(IdentityKind.NODE, node_id):
            return
        raise PermissionDenied(
            f"the certificate belongs to the {identity.kind.value} {identity.name}, not to node "
            f"{node_id}",
            hint="`dray join ADDRESS --token …` gives the host its own certificate",
        )

    def check_node_is_registered(self, node_id: NodeId) -> None:
        """Refuse a removed node, whose certificate and assignment outlive its record.

        Raises:
            PermissionDenied: The cluster has a CA, and no such node.
        """
        if self._has_ca and node_id not in self._get_snapshot().nodes:
            raise PermissionDenied(
                "this node was removed from the cluster",
                hint="join again, with a new token",
                context={"caller": node_id, REMOVED_NODE_ERROR_KEY: node_id},
            )

    def authenticate_request(self, request: Any, context: Any) -> Caller:
        """Authenticate a `ClusterService` call, and record the caller in the request header.

        The header's caller is overwritten, unless another scheduler forwarded the call.

        Args:
            request: The request, or the first message of a stream.

        Raises:
            PermissionDenied: The certificate is no longer accepted.
        """
        caller = self.authenticate(context)
        if caller.identity and caller.identity.kind is IdentityKind.NODE:
            self.check_node_is_registered(NodeId(caller.identity.name))
        if (
            request.header.for_task
            and caller.identity
            and caller.identity.kind is IdentityKind.NODE
        ):
            caller = self._caller_for_task(
                NodeId(caller.identity.name), id_text(request.header.for_task)
            )
        if (token := request.header.web_session) and is_web_server(self._get_snapshot(), caller):
            caller = authenticate_web_session(self._get_snapshot(), token, self._clock.unix_s())
        identity = caller.identity
        if identity is None or identity.kind is not IdentityKind.SCHEDULER:
            request.header.caller = identity.uri() if identity else ""
        return caller

    def _caller_for_task(self, node_id: NodeId, task_id: str) -> Caller:
        """Return the user on whose behalf a task calls, with the task's access level.

        Raises:
            PermissionDenied: The task is not on that node, or has not mounted Docker's socket.
        """
        snapshot = self._get_snapshot()
        assignment = snapshot.assignments.get(node_id)
        tasks = assignment.tasks if assignment else ()
        task = next((task for task in tasks if task.task_id == task_id), None)
        record = None
        if task is not None:
            record = snapshot.service_revision(task.slot.service_key, task.service_revision)
        access = access_of(record.spec.task.container) if record else None
        if record is None or access is None:
            raise PermissionDenied(
                "the call does not come from a task of this node that has mounted Docker's socket"
            )
        return resolve_task_caller(snapshot, record, access)

    def _is_renewed(self, context: Any, signed: VerifiedCertificate, snapshot: Snapshot) -> bool:
        """Return whether a user has a valid certificate for the key of an open connection."""
        identity = signed.identity
        if identity is None or identity.kind is not IdentityKind.USER or snapshot.authority is None:
            return False
        user = snapshot.users.get(identity.name)
        key_sha256 = compute_key_digest(context.auth_context()["x509_pem_cert"][0])
        return user is not None and any(
            renewal.key_sha256 == key_sha256
            and renewal.expires_unix_s >= self._clock.unix_s()
            and renewal.authority_id in map(ca_id_of, snapshot.authority.cluster)
            for renewal in user.renewals
        )

    def _verify_certificate(
        self, context: Any, snapshot: Snapshot
    ) -> tuple[VerifiedCertificate, bytes]:
        """Verify a caller's certificate; return its contents and the signer's certificate."""
        presented: bytes = context.auth_context()["x509_pem_cert"][0]
        trusted = [*_list_cluster_cas(snapshot), *_map_token_cas(snapshot)]
        known = self._verified_certificates.get(presented)
        if known is not None and (
            known[1] in trusted or self._is_renewed(context, known[0], snapshot)
        ):
            return known
        signed = verify_issuer(presented, trusted)
        if signed is None:
            raise PermissionDenied(
                "the CA of this certificate is no longer trusted",
                hint=f"join or log in again, with a new token; {RECOVER_ADMIN_HINT}",
            )
        if len(self._verified_certificates) >= _CACHED_CERTIFICATES_MAX:
            self._verified_certificates.clear()
        verified = self._verified_certificates[presented] = (signed, trusted[signed.issuer_index])
        return verified


def _list_cluster_cas(snapshot: Snapshot) -> list[bytes]:
    return [ca.certificate for ca in snapshot.authority.cluster] if snapshot.authority else []


def _map_token_cas(snapshot: Snapshot) -> dict[bytes, str]:
    """Return the ids of all kinds of tokens, by the certificate of their own CA."""
    keys = {record.certificate: key_id for key_id, record in snapshot.deploy_keys.items()}
    if (web := find_enabled_web(snapshot)) is not None:
        keys[web.certificate] = web.key_id
    return keys | {record.certificate: token_id for token_id, record in snapshot.tokens.items()}


@contextlib.asynccontextmanager
async def guard_stream(check: Callable[[], object]) -> AsyncIterator[None]:
    """Call `check` periodically while the block runs, and cancel the block if it raises.

    The block is cancelled wherever it waits, so it should include the writes to the client: one
    that stops reading must not keep its stream.

    Raises:
        DrayError: The error of `check`. A retryable one is ignored, since it is no refusal.
    """
    failure: DrayError | None = None
    timer: asyncio.TimerHandle
    loop = asyncio.get_running_loop()

    def schedule() -> asyncio.TimerHandle:
        return loop.call_later(in_step_s(loop.time(), RECHECK_INTERVAL_S), recheck)

    def recheck() -> None:
        nonlocal failure, timer
        deadline.reschedule(loop.time())  # undone below, so a bug in the check ends the stream too
        try:
            check()
        except DrayError as error:
            if not error.retryable:
                failure = error
                return
        deadline.reschedule(None)
        timer = schedule()

    timer = schedule()
    try:
        async with asyncio.timeout(None) as deadline:
            yield
    except TimeoutError:
        if failure is None:
            raise
        raise failure from None
    finally:
        timer.cancel()
