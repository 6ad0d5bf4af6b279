"""Asks registries about images directly, at the addresses that the engine would use.

Docker Hub counts every download of a manifest against its limit, but no HEAD request. The engine
has no call that only sends one: `/distribution` always downloads the manifest, with either image
store, and a pull moves the node's tag.
"""

from __future__ import annotations

import asyncio
import base64
import ipaddress
import json
import re
import socket
import ssl
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping
from contextlib import aclosing
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlencode, urljoin, urlsplit

from dray import __version__
from dray.images import DOCKER_HUB, LAYERS_MAX, full_name, is_digest, registry_of, repository_of
from dray.node.runtime.docker.client import EngineClient
from dray.node.runtime.docker.core.answers import EngineJson
from dray.node.runtime.interface import RefusalKind, Refused, RegistryCredentials
from dray.utils.http_client import HttpError, connect, send_request
from dray.utils.outgoing_tls import create_client_context

RESOLVE_TIMEOUT_S: Final = 5.0  # leaves the engine time to try in its turn
LAYERS_TIMEOUT_S: Final = 10.0
CERTIFICATES_DIRECTORY: Final = Path("/etc/docker/certs.d")

_HUB_URL: Final = "https://registry-1.docker.io"
_BODY_BYTES_MAX: Final = 4_194_304  # registries accept no larger manifest
_REDIRECTS_MAX: Final = 5
_CACHED_IMAGES_MAX: Final = 100
_REDIRECT_STATUSES: Final = (301, 302, 303, 307, 308)
_MANIFEST_TYPES: Final = (
    "application/vnd.oci.image.index.v1+json",
    "application/vnd.docker.distribution.manifest.list.v2+json",
    "application/vnd.oci.image.manifest.v1+json",
    "application/vnd.docker.distribution.manifest.v2+json",
)
_DEFAULT_VARIANTS: Final = {"amd64": "v1", "arm": "v7", "arm64": "v8"}
_CHALLENGE_PARAMETER_PATTERN: Final = re.compile(r'\b(realm|service)="([^"]*)"')
# What a connection can fail with, and reading a JSON document of another shape.
_FAILURES: Final = (
    *(OSError, HttpError),
    *(ValueError, LookupError, TypeError, AttributeError, RecursionError),
)


class _StatusError(OSError):
    """A registry or its token server has responded with an error."""

    def __init__(self, status: int) -> None:
        super().__init__(f"HTTP status {status}")
        self.status = status


@dataclass(frozen=True, slots=True)
class _Response:
    url: str
    status: int
    headers: Mapping[str, str]
    body: bytes


class RegistryClient:
    """Reads from registries with the engine's mirrors, insecure registries and certificates."""

    def __init__(self, engine: EngineClient, certificates: Path = CERTIFICATES_DIRECTORY) -> None:
        self._engine = engine
        self._certificates = certificates
        self._layers: dict[tuple[str, str], tuple[str, ...]] = {}  # by pinned image and platform

    async def resolve(
        self, reference: str, credentials: RegistryCredentials | None
    ) -> str | Refused:
        """Return the digest that a registry has for a reference, and download no manifest."""
        return await self._ask(reference, credentials, _Repository.resolve, RESOLVE_TIMEOUT_S)

    async def fetch_layers(
        self, reference: str, platform: str, credentials: RegistryCredentials | None
    ) -> tuple[str, ...] | Refused:
        """Return the layers of an image for a platform; only a new digest costs a download."""
        if not platform:
            version = await self._engine.call("GET", "/version")
            platform = f"{version['Os']}/{version['Arch']}"

        async def fetch(repository: _Repository) -> tuple[str, ...]:
            digest = await repository.resolve()  # also proves that the caller may read it
            key = (f"{repository_of(reference)}@{digest}", platform)
            layers = self._layers.get(key) or await repository.fetch_layers(digest, platform)
            self._layers[key] = layers
            if len(self._layers) > _CACHED_IMAGES_MAX:
                del self._layers[next(iter(self._layers))]
            return layers

        return await self._ask(reference, credentials, fetch, LAYERS_TIMEOUT_S)

    async def _ask[T](
        self,
        reference: str,
        credentials: RegistryCredentials | None,
        request: Callable[[_Repository], Awaitable[T]],
        timeout_s: float,
    ) -> T | Refused:
        """Return the first result of the registry's addresses, or the last failure."""
        info = await self._engine.call("GET", "/info")
        failure: Exception = OSError("only its Docker Engine knows the way there")
        try:
            async with (
                asyncio.timeout(timeout_s),
                aclosing(self._list_repositories(info, reference, credentials)) as repositories,
            ):
                async for repository in repositories:
                    try:
                        return await request(repository)
                    except _FAILURES as error:  # the next address may work
                        failure = error
        except _FAILURES as error:  # the timeout, an unknown host, or an unreadable certificate
            failure = error
        is_denied = isinstance(failure, _StatusError) and failure.status in (401, 403, 404, 429)
        cause = failure if isinstance(failure, OSError) else "its response is malformed"
        return Refused(
            RefusalKind.IMAGE_DENIED if is_denied else RefusalKind.REGISTRY_UNREACHABLE,
            f"the node cannot read from {registry_of(reference)}: {str(cause) or 'it timed out'}",
        )

    async def _list_repositories(
        self, info: EngineJson, reference: str, credentials: RegistryCredentials | None
    ) -> AsyncGenerator[_Repository]:
        """Yield the image's repository at each address, in the engine's order.

        There is none behind a proxy, whose login the engine hides, or with a `hosts.toml`.
        """
        config, registry = info.get("RegistryConfig"), registry_of(reference)
        if not config or info.get("HttpProxy") or info.get("HttpsProxy"):
            return
        for name in (registry, "_default"):
            if await asyncio.to_thread((self._certificates / name / "hosts.toml").exists):
                return
        is_hub = registry == DOCKER_HUB
        mirrors = (config.get("Mirrors") or ()) if is_hub else ()
        for url in (*mirrors, _HUB_URL if is_hub else f"https://{registry}"):
            host = urlsplit(url).netloc
            is_secure = url == _HUB_URL or await _is_secure(config, host)
            tls = await asyncio.to_thread(_build_tls_context, self._certificates / host, is_secure)
            repository = _Repository(url, reference, None if url in mirrors else credentials, tls)
            yield repository
            # Like the engine, it tries no plain HTTP once a registry has responded with TLS.
            if not (is_secure or is_hub or repository.has_responded):
                yield _Repository(f"http://{host}", reference, credentials, tls)


async def _is_secure(config: EngineJson, host: str) -> bool:
    """Return whether the engine insists on a valid certificate from a host."""
    if (index := (config.get("IndexConfigs") or {}).get(host)) is not None:
        return index.get("Secure") is not False
    name = urlsplit(f"//{host}").hostname
    try:
        found = await asyncio.get_running_loop().getaddrinfo(name, None, type=socket.SOCK_STREAM)
    except OSError:  # the request reports it
        return True
    return not any(
        ipaddress.ip_address(address[0]) in ipaddress.ip_network(network, strict=False)
        for network in config.get("InsecureRegistryCIDRs") or ()
        for *_, address in found
    )


def _build_tls_context(directory: Path, is_secure: bool) -> ssl.SSLContext:
    """Return a context with the CAs and the client certificate in a registry's directory."""
    if not is_secure:
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        tls.check_hostname, tls.verify_mode = False, ssl.CERT_NONE
        return tls
    tls = create_client_context()
    for path in directory.glob("*.crt"):
        tls.load_verify_locations(path)
    for path in sorted(directory.glob("*.cert"))[:1]:
        tls.load_cert_chain(path, path.with_suffix(".key"), password="")
    return tls


class _Repository:
    """An image's repository at one address. The methods raise one of `_FAILURES`."""

    def __init__(
        self, url: str, reference: str, login: RegistryCredentials | None, tls: ssl.SSLContext
    ) -> None:
        repository = repository_of(reference)
        self._target = full_name(reference)[len(repository) + 1 :]  # the tag or digest
        if registry_of(reference) == DOCKER_HUB:
            repository = repository.removeprefix("index.docker.io/")
            self._name = repository if "/" in repository else f"library/{repository}"
        else:
            self._name = repository.partition("/")[2]
        self._url = f"{url.rstrip('/')}/v2/{self._name}/"
        self._login, self._tls = login, tls
        self._authorization = ""
        self.has_responded = False

    async def resolve(self) -> str:
        headers = (await self._request("HEAD", f"manifests/{self._target}")).headers
        digest = headers.get("docker-content-digest", "")
        is_manifest = headers.get("content-type", "").partition(";")[0] in _MANIFEST_TYPES
        is_other = is_digest(self._target) and digest != self._target
        if not is_manifest or not is_digest(digest) or is_other:
            raise ValueError
        return digest

    async def fetch_layers(self, digest: str, platform: str) -> tuple[str, ...]:
        manifest = await self._download("manifests", digest)
        if "manifests" in manifest:
            system, architecture, variant = [*platform.split("/"), ""][:3]
            default = _DEFAULT_VARIANTS.get(architecture, "")
            for entry in manifest["manifests"]:
                has = entry.get("platform") or {}
                is_variant = (has.get("variant") or default) == (variant or default)
                if is_variant and (has.get("os"), has.get("architecture")) == (
                    system,
                    architecture,
                ):
                    manifest = await self._download("manifests", entry["digest"])
                    break
            else:
                raise OSError(f"the image is not for {platform}")
        config = await self._download("blobs", manifest["config"]["digest"])
        layers = tuple(config["rootfs"]["diff_ids"] or ())
        if len(layers) > LAYERS_MAX or not all(map(is_digest, layers)):
            raise ValueError
        return layers

    async def _download(self, kind: str, digest: str) -> Any:
        if not is_digest(digest):
            raise ValueError
        return json.loads((await self._request("GET", f"{kind}/{digest}")).body)

    async def _request(self, method: str, path: str) -> _Response:
        """Send a request, and log in if the registry asks for it."""
        url = self._url + path
        response = await self._follow(method, url, self._authorization)
        # The login is not for a server that the registry redirects to.
        if response.status == 401 and _is_same_server(response.url, url):
            self._authorization = await self._log_in(response.headers.get("www-authenticate", ""))
            response = await self._follow(method, url, self._authorization)
        if response.status != 200:
            raise _StatusError(response.status)
        return response

    async def _log_in(self, challenge: str) -> str:
        """Return the `Authorization` header that meets a challenge."""
        login, basic = self._login or RegistryCredentials("", ""), ""
        if login.registry_token:
            return f"Bearer {login.registry_token}"
        if login.password:
            basic = (
                "Basic " + base64.b64encode(f"{login.username}:{login.password}".encode()).decode()
            )
        if not challenge.lower().startswith("bearer "):
            return basic
        query = dict(_CHALLENGE_PARAMETER_PATTERN.findall(challenge))
        realm = query.pop("realm")
        query["scope"] = f"repository:{self._name}:pull"
        if login.identity_token:
            query |= {"grant_type": "refresh_token", "refresh_token": login.identity_token}
            response = await self._send("POST", realm, "", urlencode(query | {"client_id": "dray"}))
        else:
            separator = "&" if "?" in realm else "?"
            response = await self._follow("GET", realm + separator + urlencode(query), basic)
        if response.status != 200:
            raise _StatusError(response.status)
        tokens = json.loads(response.body)
        return f"Bearer {tokens.get('token') or tokens['access_token']}"

    async def _follow(self, method: str, url: str, authorization: str) -> _Response:
        """Send a request, and follow its redirects."""
        response = await self._send(method, url, authorization)
        for _ in range(_REDIRECTS_MAX):
            if response.status not in _REDIRECT_STATUSES:
                break
            target = urljoin(response.url, response.headers["location"])
            kept = authorization if _is_same_server(target, url) else ""
            response = await self._send(method, target, kept)
        return response

    async def _send(self, method: str, url: str, authorization: str, form: str = "") -> _Response:
        parts = urlsplit(url)
        is_tls = parts.scheme == "https"
        is_allowed = is_tls or (parts.scheme == "http" and self._url.startswith("http:"))
        if not is_allowed or not parts.hostname:
            raise OSError("it refers to an address without TLS")
        headers = {
            "Host": parts.netloc,
            "User-Agent": f"dray/{__version__}",
            "Accept": ", ".join((*_MANIFEST_TYPES, "*/*")),
            "Authorization": authorization,
            "Content-Type": "application/x-www-form-urlencoded" if form else "",
        }
        address = (parts.hostname, parts.port or (443 if is_tls else 80))
        target = f"{parts.path or '/'}?{parts.query}".removesuffix("?")
        async with connect(address, self._tls if is_tls else None) as transport:
            fields = [(name, value) for name, value in headers.items() if value]
            response = await send_request(transport, method, target, fields, form.encode())
            self.has_responded = True
            body = await response.read(_BODY_BYTES_MAX)
        return _Response(url, response.status, response.headers, body)


def _is_same_server(url: str, other: str) -> bool:
    return urlsplit(url)[:2] == urlsplit(other)[:2]
