"""A node resolves a tag without downloading its manifest, with its engine's registry settings."""

import asyncio
import base64
import contextlib
import hashlib
import json
import shutil
import ssl
from types import SimpleNamespace
from urllib.parse import parse_qs

import pytest

from dray.node.runtime.docker import registry
from dray.node.runtime.docker.registry import RegistryClient
from dray.node.runtime.interface import RefusalKind, RegistryCredentials
from tests.support.certificates import Authority

INDEX_TYPE = "application/vnd.oci.image.index.v1+json"
LOGIN = RegistryCredentials("ann", "password")
BASIC = "Basic " + base64.b64encode(b"ann:password").decode()
INSECURE = {"InsecureRegistryCIDRs": ["::1/128", "127.0.0.0/8"]}


def hash_text(text):
    """Return the digest of a text."""
    return f"sha256:{hashlib.sha256(text.encode()).hexdigest()}"


class Registry:
    """Serves the tag `1` of any repository, for two platforms; `scheme` is its kind of login."""

    def __init__(self, scheme="", blob_host=""):
        self.scheme, self.blob_host, self.url, self.host = scheme, blob_host, "", ""
        self.requests, self.authorizations, self.documents = [], set(), {}
        self.push("first")

    def push(self, content):
        """Move the tag."""
        entries = []
        for architecture in ("amd64", "arm64"):
            config = self.store({"rootfs": {"diff_ids": [hash_text(content + architecture)]}})
            platform = {"os": "linux", "architecture": architecture}
            entries.append(
                {"digest": self.store({"config": {"digest": config}}), "platform": platform}
            )
        self.digest = self.store({"manifests": entries})

    def store(self, document):
        """Store a manifest or a blob, and return its digest."""
        text = json.dumps(document)
        self.documents[hash_text(text)] = text
        return hash_text(text)

    def respond(self, method, path, authorization, form):
        """Return the status, headers and body of a response."""
        self.requests.append(f"{method} {path}")
        self.authorizations.add(authorization)
        if path.startswith("/token"):
            is_known = authorization == BASIC or form.get("refresh_token") == ["identity"]
            return 200, {}, json.dumps({"token": "granted" if is_known else "anonymous"})
        if (
            authorization
            != {"": authorization, "Basic": BASIC, "Bearer": "Bearer granted"}[self.scheme]
        ):
            return (
                401,
                {"WWW-Authenticate": f'{self.scheme} realm="{self.url}/token",service="s"'},
                "",
            )
        if "/blobs/" in path and self.blob_host:
            return 307, {"Location": f"http://{self.blob_host}{path}"}, ""
        name = path.rpartition("/")[2]
        if (digest := self.digest if name == "1" else name) not in self.documents:
            return 404, {}, ""
        headers = {"Content-Type": INDEX_TYPE, "Docker-Content-Digest": digest}
        return 200, headers, self.documents[digest] if method == "GET" else ""

    async def handle(self, reader, writer):
        """Serve one request; a TLS handshake on a plain port gets no response."""
        with contextlib.closing(writer), contextlib.suppress(OSError):  # a refused handshake
            if self.tls:
                await writer.start_tls(self.tls)
            if (first := await reader.read(1)).isalpha():
                line, *fields = (first + await reader.readuntil(b"\r\n\r\n")).decode().splitlines()
                sent = dict(field.split(": ", 1) for field in fields if field)
                form = parse_qs(
                    (await reader.readexactly(int(sent.get("Content-Length", 0)))).decode()
                )
                status, headers, body = self.respond(
                    *line.split()[:2], sent.get("Authorization", ""), form
                )
                head = "".join(f"{name}: {value}\r\n" for name, value in headers.items())
                head += f"Content-Length: {len(body)}\r\n"
                writer.write(f"HTTP/1.1 {status} -\r\n{head}\r\n{body}".encode())

    @contextlib.asynccontextmanager
    async def serve(self, tls=None):
        """Listen on the loopback address."""
        self.tls = tls
        async with await asyncio.start_server(self.handle, "127.0.0.1", 0) as server:
            self.host = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
            self.url = f"{'https' if tls else 'http'}://{self.host}"
            yield self


@pytest.fixture
def connect(tmp_path, monkeypatch):
    """Return a function that makes the client of an engine with some settings."""
    monkeypatch.setattr(registry, "RESOLVE_TIMEOUT_S", 60)
    monkeypatch.setattr(registry, "LAYERS_TIMEOUT_S", 60)

    def make_client(config, **info):
        async def call(_, path):
            version = {"Os": "linux", "Arch": "arm64"}
            return {"RegistryConfig": config, **info} if path == "/info" else version

        return RegistryClient(SimpleNamespace(call=call), tmp_path)

    return make_client


@pytest.fixture
def files(tmp_path):
    """Return a certificate, which `certificates` has too, under the names that Docker reads."""
    issued = Authority(tmp_path / "authority").issue("registry")
    (tmp_path / "certificates").mkdir()
    for name, path in {"ca.crt": issued.ca, "a.cert": issued.cert, "a.key": issued.key}.items():
        shutil.copy(path, tmp_path / "certificates" / name)
    return issued


@pytest.mark.parametrize(
    ("scheme", "login"),
    [
        ("", None),
        ("Basic", LOGIN),
        ("Bearer", LOGIN),
        ("Bearer", RegistryCredentials("", "", identity_token="identity")),
        ("Bearer", RegistryCredentials("", "", registry_token="granted")),
    ],
)
async def test_a_tag_is_resolved_with_head_requests_for_each_kind_of_login(connect, scheme, login):
    """Also after it has moved. A missing tag or login is refused."""
    client = connect(INSECURE)
    async with Registry(scheme).serve() as server:
        image = f"{server.host}/shop/web"
        assert await client.resolve(f"{image}:1", login) == (first := server.digest)
        server.push("second")
        assert await client.resolve(f"{image}:1", login) == server.digest
        assert await client.resolve(f"{image}:1@{first}", login) == first
        refused = await client.resolve(f"{image}:{1 if scheme else 2}", None)
    assert refused.kind is RefusalKind.IMAGE_DENIED
    assert "HEAD /v2/shop/web/manifests/1" in server.requests
    assert not [request for request in server.requests if request.startswith("GET /v2")]


async def test_mirrors_come_before_docker_hub_and_get_no_login(connect, monkeypatch):
    """Docker Hub is asked only if they fail."""
    async with Registry().serve() as mirror, Registry("Bearer").serve() as hub:
        monkeypatch.setattr(registry, "_HUB_URL", hub.url)
        hub.push("newer")
        client = connect({"Mirrors": [f"{mirror.url}/"], **INSECURE})
        assert await client.resolve("nginx:1", LOGIN) == mirror.digest
        assert (mirror.requests, hub.requests) == (["HEAD /v2/library/nginx/manifests/1"], [])
        mirror.scheme = "Basic"
        assert await client.resolve("docker.io/library/nginx:1", LOGIN) == hub.digest
    assert mirror.authorizations == {""}


async def test_a_secure_registry_needs_the_engines_certificates(connect, files, tmp_path):
    """Its CA and the client's certificate are in the registry's directory."""
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(files.cert, files.key)
    async with Registry().serve(tls) as server:
        image, secure = f"{server.host}/web:1", connect({"Mirrors": []})
        assert "CERTIFICATE_VERIFY_FAILED" in (await secure.resolve(image, None)).message
        listed = connect({"IndexConfigs": {server.host: {"Secure": False}}})
        assert await listed.resolve(image, None) == server.digest
        tls.verify_mode = ssl.CERT_REQUIRED
        tls.load_verify_locations(files.ca)
        await asyncio.to_thread((tmp_path / "certificates").rename, tmp_path / server.host)
        assert await secure.resolve(image, None) == server.digest


async def test_an_insecure_registry_that_has_refused_with_tls_is_not_asked_without(connect, files):
    """The login would go out in plain text, and that attempt's failure would hide the refusal."""
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(files.cert, files.key)
    async with Registry("Basic").serve(tls) as server:
        refused = await connect(INSECURE).resolve(f"{server.host}/web:2", LOGIN)
    assert (refused.kind, "404" in refused.message) == (RefusalKind.IMAGE_DENIED, True)


async def test_nothing_is_sent_where_the_engine_would_not_send_it(connect, tmp_path):
    """Not in plain text to a secure registry, past a proxy, or past the hosts of containerd."""
    async with Registry().serve() as server:
        image = f"{server.host}/web:1"
        results = [
            await connect({"Mirrors": []}).resolve(image, LOGIN),
            await connect(INSECURE, HttpsProxy=server.url).resolve(image, LOGIN),
        ]
        await asyncio.to_thread((tmp_path / server.host).mkdir)
        await asyncio.to_thread((tmp_path / server.host / "hosts.toml").touch)
        results.append(await connect(INSECURE).resolve(image, LOGIN))
    assert {result.kind for result in results} == {RefusalKind.REGISTRY_UNREACHABLE}
    assert not server.requests


async def test_layers_are_downloaded_once_for_each_digest_and_platform(connect):
    """The server of the blobs gets no login, and a caller without one gets no cached layers."""
    client = connect(INSECURE)
    async with Registry().serve() as blobs, Registry("Basic", blobs.host).serve() as server:
        image, blobs.documents = f"{server.host}/web:1", server.documents
        assert await client.fetch_layers(image, "", LOGIN) == (hash_text("firstarm64"),)
        server.requests.clear()
        assert await client.fetch_layers(image, "", LOGIN) == (hash_text("firstarm64"),)
        assert set(server.requests) == {"HEAD /v2/web/manifests/1"}
        assert (await client.fetch_layers(image, "", None)).kind is RefusalKind.IMAGE_DENIED
        server.push("second")
        assert await client.fetch_layers(image, "linux/amd64", LOGIN) == (hash_text("secondamd64"),)
        assert "not for" in (await client.fetch_layers(image, "linux/s390x", LOGIN)).message
        server.digest = server.store(["no manifest"])
        assert "malformed" in (await client.fetch_layers(image, "", LOGIN)).message
    assert blobs.authorizations == {""}
