"""An image registry for tests that fails in the way that an image's name asks for.

`python -m tests.support.fakes.registry ADDRESS PORT [CERTIFICATE KEY]` serves until it is killed:

- `/v2/WHERE-STATUS-FORM/…`: WHERE is `manifests` or `blobs`, what fails; STATUS the HTTP status;
  FORM what the body is: `json` as registries write errors, `html` as proxies in front of them do,
  or `empty`. `blobs-200-cut` breaks off in the middle.
- `/token`: tokens for a real registry with token login, signed with the key. Only who brings the
  refresh token that `az acr login` and others leave as `identitytoken` gets one.
"""

from __future__ import annotations

import base64
import hashlib
import json
import sys
import time
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any, Final
from urllib.parse import parse_qs

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.utils import decode_dss_signature

REFRESH_TOKEN: Final = "refresh-token-of-a-login"
ISSUER: Final = "dray-test"
SERVICE: Final = "dray-test-registry"

_CODES: Final = {
    401: "UNAUTHORIZED",
    403: "DENIED",
    404: "MANIFEST_UNKNOWN",
    429: "TOOMANYREQUESTS",
    503: "UNAVAILABLE",
}
_MANIFEST_TYPE: Final = "application/vnd.docker.distribution.manifest.v2+json"


def _descriptor(kind: str, content: bytes) -> dict[str, Any]:
    digest = f"sha256:{hashlib.sha256(content).hexdigest()}"
    return {"mediaType": kind, "digest": digest, "size": len(content)}


_MANIFEST: Final = json.dumps(
    {
        "schemaVersion": 2,
        "mediaType": _MANIFEST_TYPE,
        "config": _descriptor("application/vnd.docker.container.image.v1+json", b"{}" * 500),
        "layers": [_descriptor("application/vnd.docker.image.rootfs.diff.tar.gzip", b"x" * 1000)],
    }
).encode()


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    default_request_version = "HTTP/1.1"  # who tries TLS first has to see that this is HTTP
    signer: _Signer | None = None

    def log_message(self, *_: object) -> None:
        """Keep still."""

    def do_GET(self) -> None:
        """Answer as the name asks for."""
        parts = self.path.partition("?")[0].strip("/").split("/")
        if len(parts) < 4:
            self._send(200 if parts[0] == "v2" else 401, "application/json", b"{}")
            return
        where, status, form = parts[1].split("-")
        if parts[2] == where:
            self._fail(int(status), form)
        else:
            self._send(200, _MANIFEST_TYPE, _MANIFEST)

    do_HEAD = do_GET

    def do_POST(self) -> None:
        """Exchange a refresh token for one of the registry's."""
        body = self.rfile.read(int(self.headers.get("Content-Length", "0")))
        form = {key: values[0] for key, values in parse_qs(body.decode()).items()}
        if self.signer is None or form.get("refresh_token") != REFRESH_TOKEN:
            self._send(401, "application/json", b'{"details": "incorrect refresh token"}')
            return
        token = self.signer.token(form.get("scope", ""))
        answer = {"access_token": token, "expires_in": 300, "scope": form.get("scope", "")}
        self._send(200, "application/json", json.dumps(answer).encode())

    def _fail(self, status: int, form: str) -> None:
        if form == "json":
            error = {"code": _CODES.get(status, "UNKNOWN"), "message": f"told to say {status}"}
            self._send(status, "application/json", json.dumps({"errors": [error]}).encode())
        elif form == "html":
            title = f"{status} {HTTPStatus(status).phrase}"
            page = f"<html>\n<head><title>{title}</title></head>\n<h1>{title}</h1>\n</html>\n"
            self._send(status, "text/html", page.encode())
        elif form == "cut":
            self._send(status, "application/octet-stream", b"x" * 10, length=1000)
            self.close_connection = True
        else:
            self._send(status, "text/plain", b"")

    def _send(self, status: int, kind: str, body: bytes, *, length: int | None = None) -> None:
        self.send_response(status)
        self.send_header("Content-Type", kind)
        self.send_header("Content-Length", str(len(body) if length is None else length))
        if kind == _MANIFEST_TYPE:
            self.send_header("Docker-Content-Digest", _descriptor("", body)["digest"])
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)


class _Server(ThreadingHTTPServer):
    def handle_error(self, request: Any, client_address: Any) -> None:
        """Say nothing of engines that hang up: they do so once they have seen the trouble."""
        if not isinstance(sys.exception(), ConnectionError):
            super().handle_error(request, client_address)


class _Signer:
    """Signs tokens in the form that Docker's registry takes: a JWT with its certificate inside."""

    def __init__(self, certificate: Path, key: Path) -> None:
        found = serialization.load_pem_private_key(key.read_bytes(), None)
        assert isinstance(found, ec.EllipticCurvePrivateKey)
        self._key = found
        chain = x509.load_pem_x509_certificate(certificate.read_bytes())
        self._certificate = chain.public_bytes(serialization.Encoding.DER)

    def token(self, scope: str) -> str:
        """Return a token for a scope, "repository:NAME:pull"."""
        now = int(time.time())
        access = []
        if scope:
            kind, _, rest = scope.partition(":")
            name, _, actions = rest.rpartition(":")
            access = [{"type": kind, "name": name, "actions": actions.split(",")}]
        head = {"typ": "JWT", "alg": "ES256", "x5c": [base64.b64encode(self._certificate).decode()]}
        claims = {
            "iss": ISSUER, "aud": SERVICE, "sub": "", "jti": str(time.time_ns()),
            "iat": now, "nbf": now - 60, "exp": now + 300, "access": access,
        }  # fmt: skip
        text = ".".join(_url_text(json.dumps(part).encode()) for part in (head, claims))
        r, s = decode_dss_signature(self._key.sign(text.encode(), ec.ECDSA(hashes.SHA256())))
        return f"{text}.{_url_text(r.to_bytes(32, 'big') + s.to_bytes(32, 'big'))}"


def _url_text(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).rstrip(b"=").decode()


def _main() -> None:
    address, port, *files = sys.argv[1:]
    if files:
        _Handler.signer = _Signer(*map(Path, files))
    _Server((address, int(port)), _Handler).serve_forever()


if __name__ == "__main__":
    _main()
