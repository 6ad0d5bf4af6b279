"""The loader decrypts what the real sops and age have encrypted."""

import http.server
import json
import subprocess
import threading

import pytest

from dray.access.secret_sources import SecretSources
from dray.compose import LoadRequest, load
from dray.errors import FailedPrecondition
from dray.files import DiskFiles
from tests.lab import upstream

pytestmark = pytest.mark.timeout(600)  # the first test downloads the programs

PLAINTEXTS = {
    "yaml": "# comment\nA: hunter$2 é\nB: 12345678901\n",
    "json": '{\n\t"A": "hunter$2 é",\n\t"B": 12345678901\n}\n',
    "env": "# comment\nA='hunter$2 é'\nB=12345678901\n",
    "ini": "A = hunter$2 é\n\n[section]\nB = 12345678901\n",
    "bin": "A='hunter$2 é'\nB=12345678901",
}
COMPOSE = """name: shop
services: {web: {image: "web:${B}", env_file: file, secrets: [pw]}}
secrets: {pw: {file: file}}
"""


class Sops:
    """The programs, and a user with an age key at its default path."""

    def __init__(self, home):
        self.home = home
        self.path = str(upstream.build("sops-3.13"))
        self.environment = {"PATH": self.path, "HOME": str(home), "VAULT_TOKEN": "test"}
        self.key = self.run("age-keygen").decode()
        (home / ".config/sops/age").mkdir(parents=True)
        (home / ".config/sops/age/keys.txt").write_text(self.key)

    def run(self, *argv, stdin=b""):
        """Return a program's output."""
        options = {"env": self.environment, "cwd": self.home, "capture_output": True}
        return subprocess.run(argv, input=stdin, check=True, **options).stdout

    def encrypt(self, suffix, *flags, plaintext=None):
        """Return a file in the format of a suffix."""
        recipient = self.run("age-keygen", "-y", stdin=self.key.encode()).decode().strip()
        argv = ("sops", "encrypt", "--age", recipient, "--filename-override", f"x.{suffix}")
        return self.run(*argv, *flags, stdin=plaintext or PLAINTEXTS[suffix].encode())


@pytest.fixture
def sops(tmp_path):
    """Return the programs with a new key."""
    return Sops(tmp_path)


@pytest.fixture
def vault():
    """Yield the flags for a local mock of Vault, which only encrypts, and its requests."""
    requests = []

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_PUT(self):
            requests.append(self.path)
            self.rfile.read(int(self.headers["Content-Length"]))
            self.send_response(200)
            self.end_headers()
            self.wfile.write(json.dumps({"data": {"ciphertext": "vault:v1:x"}}).encode())

    with http.server.HTTPServer(("127.0.0.1", 0), Handler) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        yield ("--hc-vault-transit", f"http://127.0.0.1:{server.server_port}/v1/t/keys/k"), requests
        server.shutdown()
        thread.join()


@pytest.mark.parametrize("suffix", PLAINTEXTS)
def test_every_sops_format_decrypts_as_a_secret_and_as_an_env_file(sops, suffix):
    """A client and a server get the same project, each from a new encryption."""
    (sops.home / "compose.yaml").write_text(COMPOSE)
    request = LoadRequest((str(sops.home / "compose.yaml"),), env_files=(str(sops.home / "file"),))
    projects = set()
    for sources in (
        SecretSources.for_deployment(sops.environment),
        SecretSources.for_inspection(sops.environment),
        SecretSources.for_age_key(sops.key, sops.path),
    ):
        (sops.home / "file").write_bytes(sops.encrypt(suffix))
        loaded = load(request, DiskFiles(), sources)
        web = loaded.config["services"]["web"]
        assert web["environment"] == {"A": "hunter$2 é", "B": "12345678901"}
        assert web["image"] == "web:12345678901"
        projects.add(loaded.project)
    (project,) = projects
    assert project.secrets[0].content.decode() == PLAINTEXTS[suffix]
    files = (path for path in sops.home.rglob("*") if path.is_file())
    assert not [path for path in files if b"hunter" in path.read_bytes()]


def test_the_largest_binary_secret_is_decrypted(sops):
    """It is larger than the pipes, in both directions."""
    plaintext = bytes(range(250)) * 2_000
    sources = SecretSources.for_age_key(sops.key, sops.path)
    assert sources.decrypt(sops.encrypt("bin", plaintext=plaintext), "file") == plaintext


def test_a_tampered_file_is_refused_without_leaking_its_content(sops):
    """The error does not quote the line that was added."""
    sources = SecretSources.for_deployment(sops.environment)
    for line in (b"C=hunter2\n", b"C_unencrypted=hunter2\n"):
        with pytest.raises(FailedPrecondition, match="changed after encryption") as raised:
            sources.decrypt(line + sops.encrypt("env"), "file")
        assert "hunter2" not in str(raised.value)


@pytest.mark.parametrize("suffix", PLAINTEXTS)
def test_only_a_deployment_contacts_the_key_service_of_a_file(sops, vault, monkeypatch, suffix):
    """A server does not fall back to the host's age key either."""
    flags, requests = vault
    content = sops.encrypt(suffix, *flags)
    requests.clear()
    monkeypatch.setenv("HOME", str(sops.home))
    monkeypatch.setenv("SOPS_AGE_KEY", sops.key)
    assert b"hunter" in SecretSources.for_age_key(sops.key, sops.path).decrypt(content, "file")
    without_key = sops.environment | {"HOME": str(sops.home / "other")}
    for sources, expected in (
        (SecretSources.for_age_key("", sops.path), []),
        (SecretSources.for_age_key(sops.run("age-keygen").decode(), sops.path), []),
        (SecretSources.for_inspection(without_key), []),
        (SecretSources.for_deployment(without_key), ["/v1/t/decrypt/k"]),
    ):
        with pytest.raises(FailedPrecondition, match="none of its keys"):
            sources.decrypt(content, "file")
        assert requests == expected


def test_a_file_without_an_age_recipient_fails_with_no_matching_key(sops, vault):
    """No key is left in its metadata."""
    argv = ("sops", "encrypt", *vault[0], "--filename-override", "x.env")
    with pytest.raises(FailedPrecondition, match="none of its keys"):
        SecretSources.for_age_key(sops.key, sops.path).decrypt(sops.run(*argv, stdin=b"A=1"), "f")
