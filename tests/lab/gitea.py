"""Runs a real Gitea beside a lab's hosts, with one private repository, over HTTPS."""

from __future__ import annotations

import contextlib
import json
import shutil
import tempfile
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from dray.access.authority import CertificateAuthority, generate_private_key, private_key_to_pem
from dray.clock import SystemClock
from tests.lab import Lab, upstream
from tests.lab.wait import wait_for

_USER, _PASSWORD = "team", "the-password-of-the-team"
_AS_NOBODY = ("setpriv", "--reuid=65534", "--regid=65534", "--clear-groups")  # it refuses root
_SETTINGS = """
RUN_USER = nobody
WORK_PATH = {directory}
[server]
PROTOCOL = https
HTTP_ADDR = {address}
ROOT_URL = https://{address}:3000/
CERT_FILE = {directory}/certificate.pem
KEY_FILE = {directory}/key.pem
DISABLE_SSH = true
OFFLINE_MODE = true
[database]
DB_TYPE = sqlite3
[security]
INSTALL_LOCK = true
; Each call checks the password, which by default takes a tenth of a second of CPU time.
PASSWORD_HASH_ALGO = pbkdf2$10$50
[webhook]
ALLOWED_HOST_LIST = {subnet}
[cron.update_checker]
ENABLED = false
[actions]
ENABLED = false
"""


class Gitea:
    """The server, and its repository `team/shop`.

    Attributes:
        authority: The CA of its certificate.
        trusted: The CAs of webhooks; write it before the first one.
    """

    def __init__(self, lab: Lab, directory: Path) -> None:
        self._lab, self._root = lab, f"https://{lab.switch_address}:3000"
        self.url = f"{self._root}/{_USER}/shop.git"
        self.authority, self.trusted = directory / "ca.pem", directory / "trusted.pem"

    def call(self, method: str, path: str, body: object = None) -> Any:
        """Call the API as the repository's owner; a path without a slash is the repository's."""
        path = path if path.startswith("/") else f"/repos/{_USER}/shop/{path}"
        command = ["curl", "-sS", "--fail-with-body", "--noproxy", "*", "--cacert", self.authority]
        command += ["-u", f"{_USER}:{_PASSWORD}", "-X", method, f"{self._root}/api/v1{path}"]
        command += ["--json", json.dumps(body)] if body else []
        return json.loads(self._lab.switch_exec(command).stdout or "null")

    def create_token(self, scope: str) -> str:
        """Return a new access token."""
        body = {"name": scope, "scopes": [scope]}
        return self.call("POST", f"/users/{_USER}/tokens", body)["sha1"]

    def push(self, repository: Path, refspec: str) -> None:
        """Push from a local repository."""
        url = self.url.replace("://", f"://{_USER}:{_PASSWORD}@")
        command = ["git", "-C", repository, "push", "-q", url, refspec]
        environment = {"GIT_SSL_CAINFO": str(self.authority), "no_proxy": "*"}
        self._lab.switch_exec(command, environment=environment)

    def list_statuses(self, commit: str) -> list[dict[str, Any]]:
        """Return a commit's statuses, oldest first."""
        return sorted(self.call("GET", f"statuses/{commit}"), key=lambda status: status["id"])


@contextlib.contextmanager
def run_gitea(lab: Lab, addresses: Mapping[str, str]) -> Iterator[Gitea]:
    """Run a server that finds these host names at these addresses."""
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        gitea = Gitea(lab, directory)
        _write_files(lab, directory, addresses)
        program = (*_AS_NOBODY, directory / "gitea", "--config", directory / "app.ini")
        environment = {"HOME": name, "USER": "nobody", "SSL_CERT_FILE": str(gitea.trusted)}
        login = ("--username", _USER, "--password", _PASSWORD, "--email", "team@example.com")
        for words in (("migrate",), ("admin", "user", "create", "--admin", *login)):
            lab.switch_exec([*program, *words], environment=environment, timeout_s=180)
        script = f'mount --bind {directory}/hosts /etc/hosts && exec "$@" web'
        command = ["unshare", "--mount", "sh", "-c", script, "sh", *program]
        with (lab.directory / "gitea.log").open("wb") as log:
            process = lab.switch_popen(command, stdout=log, stderr=log, environment=environment)
        try:
            wait_for(lambda: gitea.call("GET", "/version"), "Gitea starts", ignore=(Exception,))
            gitea.call("POST", "/user/repos", {"name": "shop", "private": True})
            yield gitea
        finally:
            process.kill()
            process.wait(30)


def _write_files(lab: Lab, directory: Path, addresses: Mapping[str, str]) -> None:
    now_unix_s, key, address = SystemClock().unix_s(), generate_private_key(), lab.switch_address
    authority = CertificateAuthority.new(now_unix_s)
    files = {
        "ca.pem": authority.pem,
        "key.pem": private_key_to_pem(key),
        "certificate.pem": authority.issue_host_certificate(key.public_key(), address, now_unix_s),
        "hosts": "".join(f"{ip} {host}\n" for host, ip in addresses.items()).encode(),
        "app.ini": _SETTINGS.format(
            directory=directory, address=address, subnet=lab.subnet
        ).encode(),
    }
    for name, content in files.items():
        (directory / name).write_bytes(content)
    shutil.copy(upstream.build("gitea-1.25") / "gitea", directory)
    for path in (directory, *directory.iterdir()):
        shutil.chown(path, "nobody")
