"""Handles the membership RPCs: joining, certificate renewal, join tokens and users."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from dray.access.authority import PublicKey, get_ca_subject_name, private_key_to_pem, verify_issuer
from dray.access.ca_rotation import build_cross_signed_chain
from dray.access.certificate_info import read_issuer_id, valid_until_unix_s
from dray.access.identity import Identity, IdentityKind
from dray.access.key_proof import compute_key_digest, verify_request
from dray.access.token import compute_token_id
from dray.api.v1 import cluster_pb2
from dray.convert import from_proto
from dray.errors import DrayError, InvalidRequest, NotFound, PermissionDenied
from dray.names import ID_BYTES, NodeId, id_text
from dray.scheduler.access.certificates import CertificateIssuer
from dray.scheduler.access.core.admin_recovery import is_recovery_token
from dray.scheduler.access.core.node_logins import find_node_login
from dray.scheduler.access.core.permissions import Right, Rule
from dray.scheduler.application.feature import Application, Handlers
from dray.scheduler.application.rpc import Rpc
from dray.scheduler.commands.core.draft import Draft, WriteContext
from dray.scheduler.commands.core.rules.checks import check_plain_node_allowed
from dray.scheduler.features.credentials.core import users as access
from dray.scheduler.features.credentials.core.joining import NodeClaim, admit_node, record_node_key
from dray.scheduler.nodes.core.mesh import list_private_managers
from dray.scheduler.nodes.removals import was_any_node_removed, was_node_removed
from dray.scheduler.state.core.lookup import find_node
from dray.scheduler.state.environment import HandlerResult
from dray.scheduler.store.core.records import TokenRecord
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import (
    IssueNodeLoginResponse,
    JoinResponse,
    JoinToken,
    ListTokensResponse,
    ListUsersResponse,
    LoginRenewal,
    ManagerKeys,
    RenewCertificateResponse,
    Role,
    TokenKind,
    User,
)

_PEM_BYTES_MAX = 4_096
_RECORD_RENEWAL_TIMEOUT_S = 2.0


class MembershipHandlers(Handlers):
    """One scheduler's handlers of the membership RPCs."""

    def __init__(self, app: Application) -> None:
        super().__init__(app)
        # Any two joins conflict: on the first free subnet, and on their token's count of uses.
        self._join_lock = asyncio.Lock()

    @Rpc("Join", Right.JOIN)
    async def join(self, request: cluster_pb2.JoinRequest) -> HandlerResult:
        """Redeem a join token: issue a certificate to a node or a user."""
        certificates = self._environment.require_issuer()
        snapshot = self._environment.mirror.snapshot
        caller = Identity.parse(request.header.caller)
        record = snapshot.tokens.get(caller.name) if caller else None
        if caller is None or record is None:
            raise PermissionDenied(
                "this token has expired or was used", hint="create a new one: `dray token`"
            )
        token = record.token
        identity, name = _identity_for_token(token, request)
        was_removed = has_shrunk = False
        if identity.kind is IdentityKind.NODE:
            was_removed = await was_node_removed(self._environment.store, NodeId(identity.name))
            if snapshot.cluster.allows_plain_text is None and len(snapshot.nodes) <= 1:
                has_shrunk = await was_any_node_removed(self._environment.store)
            access.check_node_name(snapshot, identity.name, name)
            if request.cannot_encrypt:
                check_plain_node_allowed(snapshot.cluster)
        certificate = certificates.sign(request.certificate_request, identity)
        is_dry_run = request.write.dry_run  # it does not count as a use, so it gets no credentials
        reply = JoinResponse(
            certificate=b"" if is_dry_run else certificate,
            authorities=certificates.trust_bundle,
            name=name,
            schedulers=snapshot.scheduler_addresses,
            now_unix_s=self._environment.clock.unix_s(),
            managers_without_public_address=list_private_managers(snapshot),
        )

        def draft(snapshot: Snapshot, call: WriteContext) -> Draft:
            used = access.use_token(snapshot, token.token_id, reply, call)
            if identity.kind is not IdentityKind.NODE:
                return used
            claim = _verify_claim(request, certificate, snapshot)
            claim = dataclasses.replace(claim, was_removed=was_removed)
            return admit_node(used, token, claim, call, has_shrunk=has_shrunk)

        async with self._join_lock:
            result = await self._writer.commit_or_dry_run(request, draft)
        if is_recovery_token(token):
            self._environment.log.warning("admin recovered", account=name, by=token.created_by)
        if token.kind is not TokenKind.MANAGER or is_dry_run:
            return result
        # Added afterwards, because the reply is stored and must not contain keys.
        keys = self._build_manager_keys(certificates)
        return dataclasses.replace(
            result, reply=dataclasses.replace(result.reply, manager_keys=keys)
        )

    @Rpc("RenewCertificate", Right.MEMBER, rules=Rule.GRANTS_ACCESS)
    async def renew_certificate(
        self, request: cluster_pb2.RenewCertificateRequest
    ) -> HandlerResult:
        """Issue a new certificate to the calling node or user."""
        self._environment.require_issuer()
        caller = Identity.parse(request.header.caller)
        if caller is None or caller.kind not in (IdentityKind.NODE, IdentityKind.USER):
            raise PermissionDenied("only nodes and users have certificates to renew")
        return await self._issue(request.certificate_request, caller)

    @Rpc("IssueNodeLogin", Right.MEMBER, rules=Rule.GRANTS_ACCESS)
    async def issue_node_login(self, request: cluster_pb2.IssueNodeLoginRequest) -> HandlerResult:
        """Issue a certificate for the login of the calling node."""
        self._environment.require_issuer()
        caller = Identity.parse(request.header.caller)
        if caller is None or caller.kind is not IdentityKind.NODE:
            raise PermissionDenied("only a node can fetch its login")
        login = find_node_login(self._environment.mirror.snapshot, NodeId(caller.name))
        if login is None:
            raise NotFound("this node has no login")
        identity = Identity(IdentityKind.USER, login.name)
        result = await self._issue(request.certificate_request, identity)
        reply = IssueNodeLoginResponse(
            certificate=result.reply.certificate, authorities=result.reply.authorities
        )
        return dataclasses.replace(result, reply=reply)

    async def _issue(self, certificate_request: bytes, caller: Identity) -> HandlerResult:
        certificates, state = self._environment.require_issuer(), self._states.current()
        reply = RenewCertificateResponse(
            certificate=certificates.sign(certificate_request, caller),
            authorities=certificates.trust_bundle,
        )
        key_sha256 = compute_key_digest(reply.certificate)
        if caller.kind is IdentityKind.USER:
            renewal = LoginRenewal(
                key_sha256, read_issuer_id(reply.certificate), valid_until_unix_s(reply.certificate)
            )
            txn = access.certificate_issued_txn(
                state.snapshot, caller.name, state.now_unix_s, renewal
            )
        else:
            txn = record_node_key(state.snapshot, NodeId(caller.name), key_sha256)
        with contextlib.suppress(DrayError, TimeoutError):  # renewals must work without a quorum
            async with asyncio.timeout(_RECORD_RENEWAL_TIMEOUT_S):
                await self._environment.store.commit(txn)
        return HandlerResult(reply, state)

    @Rpc("CreateToken", Right.OPERATE, rules=Rule.GRANTS_ACCESS)
    async def create_token(self, request: cluster_pb2.CreateTokenRequest) -> HandlerResult:
        """Register a join token for nodes or a user."""
        certificates = self._environment.require_issuer()
        caller = Identity.parse(request.header.caller)
        kind = _parse_token_kind(request.kind)
        snapshot = self._environment.mirror.snapshot
        if kind is not TokenKind.WORKER or request.node or request.is_for_migration:
            self._check_is_admin(caller, snapshot)
        by = caller.name if caller else ""
        token_id, certificate = parse_token_certificate(request.certificate, snapshot)
        token = JoinToken(
            token_id,
            kind,
            request.user,
            created_by=by,
            node_id=find_node(snapshot, request.node).node_id if request.node else None,
            is_for_migration=request.is_for_migration,
        )
        record = TokenRecord(token, certificate)
        ttl_s = request.ttl_s if request.HasField("ttl_s") else None
        uses_max = request.uses_max if request.HasField("uses_max") else None

        def draft(snapshot: Snapshot, call: WriteContext) -> Draft:
            signing = certificates.signing_ca.pem
            return access.add_token(snapshot, record, signing, call, ttl_s=ttl_s, uses_max=uses_max)

        return await self._writer.commit_or_dry_run(request, draft)

    @Rpc("ListTokens", Right.OPERATE)
    async def list_tokens(self, _: cluster_pb2.ListTokensRequest) -> HandlerResult:
        """List the join tokens that are still valid."""
        state = self._states.current()
        now_unix_s = self._environment.clock.unix_s()
        tokens = [
            record.token
            for record in state.snapshot.tokens.values()
            if record.token.admits(now_unix_s)
        ]
        tokens.sort(key=lambda token: -token.created_unix_s)
        return HandlerResult(ListTokensResponse(tokens=tuple(tokens)), state)

    @Rpc("RemoveToken", Right.OPERATE)
    async def remove_token(self, request: cluster_pb2.RemoveTokenRequest) -> HandlerResult:
        """Revoke a join token immediately."""

        def draft(snapshot: Snapshot, _: WriteContext) -> Draft:
            return access.remove_token(snapshot, request.token_id)

        return await self._writer.commit_or_dry_run(request, draft)

    @Rpc("SetUser", Right.ADMINISTER)
    async def set_user(self, request: cluster_pb2.SetUserRequest) -> HandlerResult:
        """Add a user, or change a user's role and projects."""
        self._environment.require_issuer()
        if not request.HasField("user"):
            raise InvalidRequest("user is missing", context={"field": "user"})
        wanted = from_proto(request.user, User, name="user")

        def draft(snapshot: Snapshot, call: WriteContext) -> Draft:
            return access.set_user(snapshot, wanted, call)

        return await self._writer.commit_or_dry_run(request, draft)

    @Rpc("ListUsers", Right.MEMBER)
    async def list_users(self, request: cluster_pb2.ListUsersRequest) -> HandlerResult:
        """List the users by name; callers who are not admins see only themselves."""
        state = self._states.current()
        users = tuple(user for _, user in sorted(state.snapshot.users.items()))
        caller = Identity.parse(request.header.caller)
        if caller is not None:
            name = caller.name if caller.kind is IdentityKind.USER else ""
            own_records = tuple(user for user in users if user.name == name)
            is_admin = any(user.role is Role.ADMIN for user in own_records)
            users = users if is_admin else own_records
        return HandlerResult(ListUsersResponse(users=users), state)

    @Rpc("RemoveUser", Right.ADMINISTER)
    async def remove_user(self, request: cluster_pb2.RemoveUserRequest) -> HandlerResult:
        """Remove a user, whose certificates are refused from then on."""

        def draft(snapshot: Snapshot, _: WriteContext) -> Draft:
            return access.remove_user(snapshot, request.user)

        result = await self._writer.commit_or_dry_run(request, draft)
        state = result.state
        warnings = access.describe_remaining_access(state.snapshot, request.user, state.now_unix_s)
        return result.with_warnings(warnings)

    def _check_is_admin(self, caller: Identity | None, snapshot: Snapshot) -> None:
        """Refuse a token that would grant more access than its creator has."""
        if caller is None:
            return
        user = snapshot.users.get(caller.name) if caller.kind is IdentityKind.USER else None
        if user is None or user.role is not Role.ADMIN:
            raise PermissionDenied(
                "only an admin may create tokens for managers, users and existing nodes",
                hint="workers join without `--manager`",
            )

    def _build_manager_keys(self, certificates: CertificateIssuer) -> ManagerKeys:
        bundle, etcd_chain = certificates.etcd_ca_bundle(), self._environment.etcd_client_chain()
        return ManagerKeys(
            self._environment.sealer.keys,
            bundle.pem,
            private_key_to_pem(bundle.signing_ca.key),
            self._environment.store_urls,
            build_cross_signed_chain(bundle.signing_ca, etcd_chain) if etcd_chain else b"",
        )


def _identity_for_token(token: JoinToken, request: cluster_pb2.JoinRequest) -> tuple[Identity, str]:
    """Return the identity that the caller gets, and its display name."""
    if token.kind is TokenKind.USER:
        return Identity(IdentityKind.USER, token.user), token.user
    if len(request.node_id) != ID_BYTES:
        raise InvalidRequest(
            "this token is for nodes", hint="`dray join`, or a token of `dray user add`"
        )
    return Identity(IdentityKind.NODE, id_text(request.node_id)), request.node_name


def _verify_claim(
    request: cluster_pb2.JoinRequest, certificate: bytes, snapshot: Snapshot
) -> NodeClaim:
    """Return what a joining host has proven; `certificate` is the one that it would get."""
    node_id, previous = NodeId(id_text(request.node_id)), request.previous_certificate
    claim = NodeClaim(node_id, request.node_name, compute_key_digest(certificate))
    if not verify_request(request.certificate_request, request.previous_key_signature, previous):
        return claim
    signed = verify_issuer(previous, _list_cluster_cas(snapshot))
    return dataclasses.replace(
        claim,
        previous_key_sha256=compute_key_digest(previous),
        is_certified=signed is not None and signed.identity == Identity(IdentityKind.NODE, node_id),
    )


def _list_cluster_cas(snapshot: Snapshot) -> list[bytes]:
    return [ca.certificate for ca in snapshot.authority.cluster] if snapshot.authority else []


def _parse_token_kind(value: int) -> TokenKind:
    try:
        return TokenKind(value)
    except ValueError as error:
        raise InvalidRequest(
            "the kind of the token is missing", context={"field": "kind"}
        ) from error


def parse_token_certificate(certificate: bytes, snapshot: Snapshot) -> tuple[str, bytes]:
    """Return a token's id, and its certificate without anything that follows it.

    Every scheduler trusts it in TLS, so one that can be mistaken for a CA would lock everyone out.
    """
    try:
        if len(certificate) > _PEM_BYTES_MAX:
            raise ValueError("too long")
        parsed = x509.load_pem_x509_certificate(certificate)
        key = parsed.public_key()
    except ValueError as error:
        raise InvalidRequest("certificate is not PEM", context={"field": "certificate"}) from error
    if not isinstance(key, PublicKey):
        raise InvalidRequest("a token needs an ECDSA key", context={"field": "certificate"})
    is_ca = compute_key_digest(certificate) in map(compute_key_digest, _list_cluster_cas(snapshot))
    if is_ca or parsed.subject != get_ca_subject_name(key):
        raise InvalidRequest(
            "the certificate is not that of a token",
            hint="`Token.derive_ca` creates it",
            context={"field": "certificate"},
        )
    return compute_token_id(key), parsed.public_bytes(Encoding.PEM)
