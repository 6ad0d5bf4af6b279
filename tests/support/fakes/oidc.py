"""A local OIDC issuer with a private CA, which also mocks the GitHub runner's token endpoint."""

from __future__ import annotations

import contextlib
import functools
import http.server
import json
import ssl
import threading
from urllib.parse import parse_qs, urlsplit

from cryptography.hazmat.primitives.asymmetric import rsa
from joserfc import jwt
from joserfc.jwk import OctKey, RSAKey
from joserfc.jws import JWSRegistry
from joserfc.util import json_b64encode

from dray.clock import SystemClock
from dray.views import OidcProvider, OidcRule
from tests.support.certificates import Authority

DISCOVERY = "/.well-known/openid-configuration"
GITHUB_JOB = {
    "repository": "acme/shop",
    "repository_id": "74",
    "ref": "refs/heads/main",
    "event_name": "push",
    "run_id": "4711",
}
GITLAB_JOB = {
    "project_path": "acme/shop",
    "ref": "main",
    "ref_type": "branch",
    "pipeline_source": "push",
    "pipeline_id": "574",
}


@functools.cache
def get_signing_key(_key_id):
    """Return the same RSA key for the same id."""
    return rsa.generate_private_key(65537, 2048)


class FakeIssuer(http.server.HTTPServer):
    """Serves `documents` by path: an object as JSON, bytes as they are, a number as a status.

    Its authorization endpoint refuses the scopes in `refused_scopes`, as Keycloak does.
    """

    def __init__(self, directory):
        super().__init__(("127.0.0.1", 0), _Handler)
        files = Authority(directory).issue("issuer")
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        tls.load_cert_chain(files.cert, files.key)
        self.socket = tls.wrap_socket(self.socket, server_side=True)
        self.url, self.ca_path = f"https://127.0.0.1:{self.server_port}", files.ca
        self.rule = OidcRule(
            OidcProvider.GITHUB,
            "acme/shop",
            ("refs/heads/main",),
            issuer=self.url,
            issuer_ca=files.ca.read_bytes(),
        )
        self.runner_variables = {
            "ACTIONS_ID_TOKEN_REQUEST_URL": f"{self.url}/token?api-version=2.0",
            "ACTIONS_ID_TOKEN_REQUEST_TOKEN": "runner",
            "SSL_CERT_FILE": str(files.ca),
        }
        self.requests = []
        self.refused_scopes = set()
        self.responding = threading.Event()
        self.responding.set()
        self.documents = {DISCOVERY: {"issuer": self.url, "jwks_uri": f"{self.url}/keys"}}
        self.publish("first")

    def publish(self, key_id):
        """Replace the key set with one key, after some entries that cannot be used."""
        key = RSAKey.import_key(get_signing_key(key_id).public_key()).as_dict()
        unusable = [7, {"kty": "future"}, {"kty": "RSA", "n": 1, "e": []}]
        self.documents["/keys"] = {"keys": [*unusable, {**key, "kid": key_id}]}

    def sign(
        self, audience, job=GITHUB_JOB, *, key_id="first", signer=None, header=None, **changes
    ):
        """Return a token that is valid for five minutes; `signer` is a key and its algorithm."""
        claims = {"iss": self.url, "aud": audience, "exp": SystemClock().unix_s() + 300}
        key, algorithm = signer or (get_signing_key(key_id), "RS256")
        header = {"alg": algorithm, "kid": key_id, "jku": f"{self.url}/from-the-token"} | (
            header or {}
        )
        claims |= job | changes
        if key is None:
            return b".".join((json_b64encode(header), json_b64encode(claims), b"")).decode()
        key_class = OctKey if isinstance(key, str) else RSAKey
        registry = JWSRegistry(algorithms=[algorithm], strict_check_header=False)
        return jwt.encode(header, claims, key_class.import_key(key), registry=registry)


class _Handler(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        self.rfile.read(int(self.headers["Content-Length"]))
        self.do_GET()

    def do_GET(self):
        url = urlsplit(self.path)
        self.server.requests.append(url.path)
        self.server.responding.wait()
        document = self.server.documents.get(url.path, 404)
        if url.path == "/token" and self.headers["Authorization"] == "Bearer runner":
            document = {"value": self.server.sign(parse_qs(url.query)["audience"][0])}
        location = "/redirected"
        if url.path == "/authorization":
            query = parse_qs(url.query)
            is_refused = self.server.refused_scopes & set(query["scope"][0].split())
            error = "invalid_scope" if is_refused else "login_required"
            document, location = 302, f"{query['redirect_uri'][0]}?error={error}"
        body = document if isinstance(document, bytes) else json.dumps(document).encode()
        with contextlib.suppress(OSError):  # a client may give up
            self.send_response_only(document if isinstance(document, int) else 200)
            self.send_header("Location", location)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)


@contextlib.contextmanager
def serve_issuer(directory):
    """Run an issuer in a thread."""
    with FakeIssuer(directory) as issuer:
        thread = threading.Thread(target=issuer.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield issuer
        finally:
            issuer.responding.set()
            issuer.shutdown()
            thread.join()
