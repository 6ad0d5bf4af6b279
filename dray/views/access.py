"""Defines API responses about access control: tokens, users, CAs and secret encryption keys."""

from __future__ import annotations

import enum
from dataclasses import dataclass

from dray.model import ContainerLimits
from dray.names import NodeId
from dray.views.header import NO_HEADER, ResponseHeader

__all__ = [
    "ClusterAuthority",
    "CreateTokenResponse",
    "GetAuthorityResponse",
    "GetSecretsKeysResponse",
    "JoinResponse",
    "JoinToken",
    "ListTokensResponse",
    "ListUsersResponse",
    "LoginRenewal",
    "ManagerKeys",
    "Quota",
    "RemoveTokenResponse",
    "RemoveUserResponse",
    "RenewCertificateResponse",
    "ReplaceAuthorityResponse",
    "RetireAuthoritiesResponse",
    "RetireSecretsKeysResponse",
    "Role",
    "RotateSecretsKeyResponse",
    "SecretsKey",
    "SetUserResponse",
    "TokenKind",
    "User",
]


class TokenKind(enum.Enum):
    """Who may join with a token."""

    WORKER = 1
    """A node that runs containers."""
    MANAGER = 2
    """A node that also runs a scheduler and an etcd member."""
    USER = 3
    """A user."""


class Role(enum.Enum):
    """What a user may do."""

    ADMIN = 1
    """Everything."""
    OPERATOR = 2
    """Manages nodes and the cluster, and reads projects; no secrets, no access to containers."""
    DEPLOYER = 3
    """Full access to the projects whose names match."""
    VIEWER = 4
    """Reads the cluster and projects; no secrets, no access to containers."""
    TENANT = 5
    """Sees and changes only the projects whose names match, which cannot reach their nodes."""

    @property
    def is_project_scoped(self) -> bool:
        """Whether `User.projects` limits what this role may change."""
        return self in (Role.DEPLOYER, Role.TENANT)

    def keeps_quota_of(self, previous: Role) -> bool:
        """Return whether a change to this role keeps a quota, as it covers the same projects."""
        return self is previous or (self.is_project_scoped and previous.is_project_scoped)


@dataclass(frozen=True, slots=True)
class JoinToken:
    """The metadata of a join token. Only its holder knows the secret.

    Attributes:
        token_id: Identifies it: the beginning of its certificate's digest, 16 hexadecimal digits.
        kind: Who may join with it.
        user: The user that it logs in as; empty for node tokens.
        created_unix_s: When it was created.
        expires_unix_s: When it expires.
        uses_left: How often it can still be used; None: unlimited.
        created_by: Name of the user who made it.
        node_id: The only node that it admits, even without that node's key; None: any.
        is_for_migration: It also admits registered nodes without a recorded key.
    """

    token_id: str
    kind: TokenKind
    user: str = ""
    created_unix_s: float = 0.0
    expires_unix_s: float = 0.0
    uses_left: int | None = None
    created_by: str = ""
    node_id: NodeId | None = None
    is_for_migration: bool = False

    def admits(self, now_unix_s: float) -> bool:
        """Return whether the token is still valid."""
        return self.expires_unix_s > now_unix_s and self.uses_left != 0


@dataclass(frozen=True, slots=True)
class ManagerKeys:
    """The keys that a manager receives on joining; they give full access to the store.

    Attributes:
        secrets_key: Encryption keys of secrets, 32 bytes each; the first is the current one.
        store_authority: etcd's CA bundle, PEM, including older CAs that are still trusted, as in
            `dray.access.ca_rotation`.
        store_authority_key: Its private key, PEM.
        store_urls: Client URLs of the store's members.
        store_endorsements: Certificates, PEM, in which retired CAs cross-sign the current one. A
            peer that has not restarted may trust only those CAs.
    """

    secrets_key: bytes = b""
    store_authority: bytes = b""
    store_authority_key: bytes = b""
    store_urls: tuple[str, ...] = ()
    store_endorsements: bytes = b""

    def __repr__(self) -> str:
        """Return the members only."""
        return f"ManagerKeys(store_urls={self.store_urls!r})"


@dataclass(frozen=True, slots=True)
class JoinResponse:
    """The certificate and addresses that a node or user receives on joining.

    Attributes:
        header: The response header.
        certificate: The signed certificate, PEM.
        authorities: The CAs whose certificates the cluster trusts, PEM.
        name: Who the caller is from now on: name of the node or user.
        schedulers: Addresses of schedulers.
        now_unix_s: The scheduler's clock.
        manager_keys: For a manager only.
        managers_without_public_address: Names of the managers that lack that label.
    """

    header: ResponseHeader = NO_HEADER
    certificate: bytes = b""
    authorities: bytes = b""
    name: str = ""
    schedulers: tuple[str, ...] = ()
    now_unix_s: float = 0.0
    manager_keys: ManagerKeys | None = None
    managers_without_public_address: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class RenewCertificateResponse:
    """A new certificate, and the CAs that the cluster trusts; both PEM."""

    header: ResponseHeader = NO_HEADER
    certificate: bytes = b""
    authorities: bytes = b""


@dataclass(frozen=True, slots=True)
class CreateTokenResponse:
    """A token, and the current signing CA (PEM), whose public key goes into the token string."""

    header: ResponseHeader = NO_HEADER
    token: JoinToken | None = None
    authority: bytes = b""


@dataclass(frozen=True, slots=True)
class ListTokensResponse:
    """The tokens that are still valid, newest first."""

    header: ResponseHeader = NO_HEADER
    tokens: tuple[JoinToken, ...] = ()


@dataclass(frozen=True, slots=True)
class RemoveTokenResponse:
    """The token was revoked."""

    header: ResponseHeader = NO_HEADER


@dataclass(frozen=True, slots=True)
class Quota:
    """A resource quota shared by some projects, counted by reservations; None: unlimited.

    Attributes:
        cpu_millis: Reserved thousandths of a CPU.
        memory_bytes: Reserved memory.
        replicas: Replicas, whatever they reserve.
    """

    cpu_millis: int | None = None
    memory_bytes: int | None = None
    replicas: int | None = None


@dataclass(frozen=True, slots=True)
class LoginRenewal:
    """A renewed certificate. Open connections with the same key stay valid as long as it does.

    Attributes:
        key_sha256: SHA-256 of its public key.
        authority_id: The CA that signed it.
        expires_unix_s: When it expires.
    """

    key_sha256: str
    authority_id: str
    expires_unix_s: float


@dataclass(frozen=True, slots=True)
class User:
    """A user of the cluster.

    Attributes:
        name: Lower-case letters, digits, ".", "_", "-" and "@"; at most 63.
        role: What they may do.
        projects: Names of the projects of a deployer or a tenant, with `*` for any text.
        created_unix_s: When the user was added.
        valid_from_unix_s: Certificates issued before this time are rejected.
        certified_unix_s: When the user last got a certificate; 0: never.
        quota: What the projects that they may change may use together. None: any amount; in
            `Client.set_user` what the user has, if `Role.keeps_quota_of`. `Quota()` removes it.
        renewals: The latest renewal of each login; `Client.set_user` ignores it.
        allowed: What a tenant may use beyond the default policy, such as "cap_add=NET_ADMIN".
        default_limits: For containers in a tenant's projects that set no limit. None: none; in
            `Client.set_user` what the tenant has. `ContainerLimits()` removes them.
        max_limits: The highest limits that a tenant may set; also the defaults, where those are not
            set. None: as for `default_limits`.
    """

    name: str
    role: Role
    projects: tuple[str, ...] = ()
    created_unix_s: float = 0.0
    valid_from_unix_s: float = 0.0
    certified_unix_s: float = 0.0
    quota: Quota | None = None
    renewals: tuple[LoginRenewal, ...] = ()
    allowed: tuple[str, ...] = ()
    default_limits: ContainerLimits | None = None
    max_limits: ContainerLimits | None = None


@dataclass(frozen=True, slots=True)
class SetUserResponse:
    """The user as stored."""

    header: ResponseHeader = NO_HEADER
    user: User | None = None


@dataclass(frozen=True, slots=True)
class ListUsersResponse:
    """The users by name."""

    header: ResponseHeader = NO_HEADER
    users: tuple[User, ...] = ()


@dataclass(frozen=True, slots=True)
class RemoveUserResponse:
    """The user is removed."""

    header: ResponseHeader = NO_HEADER


@dataclass(frozen=True, slots=True)
class ClusterAuthority:
    """A CA that the cluster trusts.

    Attributes:
        authority_id: The beginning of its key's digest, 16 hexadecimal digits.
        since_unix_s: Since when it is trusted.
        is_signing: It signs all certificates.
    """

    authority_id: str
    since_unix_s: float = 0.0
    is_signing: bool = False


@dataclass(frozen=True, slots=True)
class GetAuthorityResponse:
    """The trusted CAs, and who still depends on an older one.

    Attributes:
        header: The response header.
        authorities: The newest first. A new one signs 10 s after it was made.
        nodes: Names of the nodes that have not presented a certificate from the signing CA.
        users: Names of the users whose last certificate is of an older one.
        tokens: Ids of the tokens that were created with an older CA, and expire with it.
        managers: Addresses of the managers whose etcd needs an older CA of its own, or still trusts
            one.
    """

    header: ResponseHeader = NO_HEADER
    authorities: tuple[ClusterAuthority, ...] = ()
    nodes: tuple[str, ...] = ()
    users: tuple[str, ...] = ()
    tokens: tuple[str, ...] = ()
    managers: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class ReplaceAuthorityResponse:
    """The CAs after a rotation.

    Attributes:
        header: The response header.
        authorities: The newest first.
        managers: Addresses of the managers for which etcd keeps its own CA: an older release runs
            there.
    """

    header: ResponseHeader = NO_HEADER
    authorities: tuple[ClusterAuthority, ...] = ()
    managers: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class RetireAuthoritiesResponse:
    """The CA that is left, and who has to join or log in again.

    Attributes:
        header: The response header.
        authorities: As in `GetAuthorityResponse`.
        nodes: Names of nodes that have to join again.
        users: Names of users who have to log in again.
        tokens: Ids of tokens that are no longer valid.
        managers: Addresses of the managers whose etcd restarts, one at a time.
    """

    header: ResponseHeader = NO_HEADER
    authorities: tuple[ClusterAuthority, ...] = ()
    nodes: tuple[str, ...] = ()
    users: tuple[str, ...] = ()
    tokens: tuple[str, ...] = ()
    managers: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class SecretsKey:
    """The metadata of an encryption key for stored secrets, without the key itself.

    Attributes:
        number: Names it: the beginning of its digest.
        created_unix_s: When it was created; 0: with the cluster.
        is_sealing: It is the current key, which encrypts new data.
    """

    number: int
    created_unix_s: float = 0.0
    is_sealing: bool = False


@dataclass(frozen=True, slots=True)
class GetSecretsKeysResponse:
    """The encryption keys of secrets, and the progress of their rotation.

    Attributes:
        header: The response header.
        keys: The newest first.
        left: Secrets, credentials and CAs that are still encrypted with an older one.
        schedulers: Addresses of the schedulers that have not written the newest into their file.
    """

    header: ResponseHeader = NO_HEADER
    keys: tuple[SecretsKey, ...] = ()
    left: int = 0
    schedulers: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class RotateSecretsKeyResponse:
    """The keys afterwards, the newest first."""

    header: ResponseHeader = NO_HEADER
    keys: tuple[SecretsKey, ...] = ()


@dataclass(frozen=True, slots=True)
class RetireSecretsKeysResponse:
    """The key that is left."""

    header: ResponseHeader = NO_HEADER
    keys: tuple[SecretsKey, ...] = ()
