"""A git repository for tests and benchmarks, and an https server for it on loopback."""

import base64
import contextlib
import json
import os
import ssl
import subprocess
import threading
from datetime import UTC, datetime, timedelta
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

PASSWORD = "the-access-token"
_ENVIRONMENT = {"PATH": os.defpath, "GIT_CONFIG_NOSYSTEM": "1"}


class GitRemote:
    """A repository with the branch `main`."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        directory.mkdir()
        self.git("init", "--template=", "-b", "main")

    def git(self, *arguments: str) -> str:
        """Run git in it."""
        command = ("git", "-c", "user.name=test", "-c", "user.email=test@example.com", *arguments)
        return subprocess.check_output(
            command, cwd=self.directory, env=_ENVIRONMENT, text=True
        ).strip()

    def commit(self, files, *flags: str) -> str:
        """Commit files and return the id; None deletes a file, and a Path makes it a link."""
        for name, content in files.items():
            path = self.directory / name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.unlink(missing_ok=True)
            if isinstance(content, Path):
                path.symlink_to(content)
            elif content is not None:
                path.write_text(content)
        self.git("add", "-A")
        self.git("commit", "--allow-empty", "-m", "change", *flags)
        return self.git("rev-parse", "HEAD")


class _SmartHttpHandler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        scheme, _, login = self.headers.get("Authorization", "").partition(" ")
        login = base64.b64decode(login).decode() if scheme == "Basic" else ""
        if "/api/" in self.path:
            body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            status = self.server.api(self.path, self.headers["Authorization"], body)
            self._respond(status, b"Location: /api/elsewhere\r\n\r\n")
        elif self.path.startswith("/moved"):
            self._respond(301, b"Location: /shop/info/refs?service=git-upload-pack\r\n\r\n")
        elif login != f"git:{PASSWORD}":
            self._respond(403, f"Content-Type: text/plain\r\n\r\nbad login {login}".encode())
        else:
            path, _, query = self.path.partition("?")
            variables = _ENVIRONMENT | {
                "GIT_PROJECT_ROOT": str(self.server.root),
                "GIT_HTTP_EXPORT_ALL": "1",
                "REQUEST_METHOD": self.command,
                "PATH_INFO": path,
                "QUERY_STRING": query,
                "CONTENT_TYPE": self.headers.get("Content-Type", ""),
            }
            body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            self._respond(
                200, subprocess.check_output(("git", "http-backend"), env=variables, input=body)
            )

    def do_POST(self) -> None:
        self.do_GET()

    def _respond(self, status: int, headers_and_body: bytes) -> None:
        length = len(headers_and_body.partition(b"\r\n\r\n")[2])
        head = f"HTTP/1.0 {status} -\r\nContent-Length: {length}\r\n"
        self.wfile.write(head.encode() + headers_and_body)


@contextlib.contextmanager
def serve_https(root: Path, api=lambda *_: 404):
    """Serve the repositories below a directory; give the base URL and the certificate.

    `api` gets the path, the authorization and the body of an API call, and returns its status.
    """
    key, name = ec.generate_private_key(ec.SECP256R1()), x509.Name.from_rfc4514_string("CN=git")
    now, day, pem = datetime.now(UTC), timedelta(days=1), serialization.Encoding.PEM
    certificate = (
        x509.CertificateBuilder(name, name, key.public_key(), 1, now - day, now + day)
        .add_extension(x509.SubjectAlternativeName([x509.DNSName("localhost")]), critical=False)
        .sign(key, hashes.SHA256())
        .public_bytes(pem)
    )
    private = key.private_bytes(
        pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    (root / "server.pem").write_bytes(certificate + private)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(root / "server.pem")
    with ThreadingHTTPServer(("127.0.0.1", 0), _SmartHttpHandler) as server:
        server.daemon_threads = False  # so that closing waits for them
        server.root, server.socket = root, context.wrap_socket(server.socket, server_side=True)
        server.api = api
        thread = threading.Thread(target=server.serve_forever, args=(0.02,))
        thread.start()
        try:
            yield f"https://localhost:{server.server_port}", certificate.decode()
        finally:
            server.shutdown()
            thread.join()
