"""Keeps this node's login as a context that the users of Docker's socket can read.

The leader says whether the node has a login. The node fetches a certificate for it with its own,
and renews that, so a job that runs once a year still finds a valid one.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import shutil
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from dray.access.certificate_info import read_validity
from dray.addresses import HostPort
from dray.cluster.node_messages import NodeLogin
from dray.contexts.saved_context import NODE_CONTEXT, SavedContext
from dray.contexts.store import serialize_context
from dray.errors import DrayError, PeerMisbehaved
from dray.machine.socket_access import SocketAccess
from dray.node.certificate.core.renewal_timing import compute_renewal_unix_s
from dray.tls import Tls, TlsFiles
from dray.utils.atomic_files import write_file

_FILE_MODE: Final = 0o644  # the directory decides who can read them
_TIMEOUT_S: Final = 15.0

type Issue = Callable[[bytes], Awaitable[Tls]]
"""Returns a certificate for a private key in PEM; for a new one if that is empty."""


@dataclass(frozen=True, slots=True)
class WantedLogin:
    """What the leader has said last.

    Attributes:
        ca_ids: The cluster's trusted CAs.
    """

    login: NodeLogin
    cluster_id: str
    ca_ids: tuple[str, ...]
    schedulers: tuple[HostPort, ...]

    @property
    def grant(self) -> bytes:
        """What a certificate depends on: it is replaced when this changes."""
        login = self.login
        fields = (self.cluster_id, login.user, login.valid_from_unix_s, self.ca_ids)
        return json.dumps(fields).encode()


class LoginFiles:
    """The directory of the login. Methods raise `OSError` and `DrayError`."""

    def __init__(self, directory: Path, engine_socket: Path) -> None:
        self._directory = directory
        self._engine_socket = engine_socket
        self._saved = SavedContext(NODE_CONTEXT, (), directory=directory)
        self._grant_path = directory / "grant.json"
        self._context_path = directory / "context.toml"

    async def update(self, wanted: WantedLogin, issue: Issue, now_unix_s: float) -> None:
        """Fetch, renew or remove the login."""
        if not wanted.login.user:
            await asyncio.to_thread(self._remove, wanted.cluster_id)
            return
        await asyncio.to_thread(self._prepare_directory)
        if await asyncio.to_thread(self._needs_certificate, wanted, now_unix_s):
            # The key stays, so that a command which reads any mix of the files can connect.
            tls = await issue(await asyncio.to_thread(_read, self._saved.key_path))
            await asyncio.to_thread(self._write_certificate, tls, wanted)
        await asyncio.to_thread(self._write_context, wanted)

    def follow_socket(self) -> None:
        """Give the directory the permissions that Docker's socket has now. Blocks."""
        with contextlib.suppress(FileNotFoundError):  # there is no login, or the engine is stopped
            SocketAccess.read(self._engine_socket).apply_to(self._directory)

    def _prepare_directory(self) -> None:
        self._directory.mkdir(mode=0o700, exist_ok=True)
        self.follow_socket()

    def _needs_certificate(self, wanted: WantedLogin, now_unix_s: float) -> bool:
        if _read(self._grant_path) != wanted.grant:
            return True
        try:
            files = TlsFiles(self._saved.cert_path, self._saved.key_path, self._saved.ca_path)
            validity = read_validity(files.read().cert)
        except DrayError:  # a file is lost or damaged
            return True
        is_old = now_unix_s >= compute_renewal_unix_s(validity, 0.0)
        return is_old or not validity.is_valid_at(now_unix_s)

    def _write_certificate(self, tls: Tls, wanted: WantedLogin) -> None:
        write_file(self._saved.key_path, tls.key, _FILE_MODE)
        write_file(self._saved.ca_path, tls.ca, _FILE_MODE)
        write_file(self._saved.cert_path, tls.cert, _FILE_MODE)
        write_file(self._grant_path, wanted.grant, _FILE_MODE)

    def _write_context(self, wanted: WantedLogin) -> None:
        saved = replace(
            self._saved,
            hosts=wanted.schedulers,
            cluster_id=wanted.cluster_id,
            user=wanted.login.user,
            role="deployer",
            projects=wanted.login.projects,
            cert_expires_unix_s=read_validity(_read(self._saved.cert_path)).expires_unix_s,
        )
        if (content := serialize_context(saved)) != _read(self._context_path):
            write_file(self._context_path, content, _FILE_MODE)

    def _remove(self, cluster_id: str) -> None:
        # `dray dev` may run a node of another cluster on the same host.
        if cluster_id.encode() in _read(self._grant_path):
            shutil.rmtree(self._directory)


def _read(path: Path) -> bytes:
    try:
        return path.read_bytes()
    except FileNotFoundError:
        return b""


async def request_login(schedulers: tuple[HostPort, ...], node_tls: Tls, key_pem: bytes) -> Tls:
    """Return a certificate of the login; its private key never leaves this host."""
    from cryptography.hazmat.primitives.serialization import load_pem_private_key

    from dray.access import authority
    from dray.client import Client, ClientLimits

    try:
        key = load_pem_private_key(key_pem, None)
    except ValueError:  # there is none yet, or it is damaged
        key = authority.generate_private_key()
    assert isinstance(key, authority.PrivateKey)
    async with Client(schedulers, tls=node_tls, limits=ClientLimits(call_s=_TIMEOUT_S)) as client:
        reply = await client.issue_node_login(authority.create_csr(key))
    if not authority.is_issued_for_key(reply.certificate, key, reply.authorities):
        raise PeerMisbehaved("the new certificate does not match its key or CA")
    return Tls(reply.certificate, authority.private_key_to_pem(key), reply.authorities)
