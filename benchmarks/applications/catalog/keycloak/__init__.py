"""Keycloak starts slowly, and keeps its accounts in PostgreSQL, whose password is a secret."""

from __future__ import annotations

import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from benchmarks.applications.application import Application, Edit
from benchmarks.applications.catalog.downloads import Download
from benchmarks.applications.catalog.http_driver import PASSWORD, USER, HttpDriver, parse_json
from benchmarks.applications.catalog.images import Image
from tests.lab.debian import run_here
from tests.lab.upstream import run_tool

HERE: Final = Path(__file__).parent


def _install(artifact: str, directory: Path) -> None:
    """Unpack the distribution, and prepare it for PostgreSQL and `start --optimized`."""
    run_tool("mvn", "dependency:copy", f"-Dartifact={artifact}", f"-DoutputDirectory={directory}")
    (archive,) = directory.iterdir()
    run_here(["tar", "--strip-components=1", "-C", str(directory), "-xf", str(archive)])
    archive.unlink()
    run_here([str(directory / "bin/kc.sh"), "build", "--db=postgres"], environment=QUICK_JVM)


QUICK_JVM: Final = {"JAVA_OPTS": "-Xmx768m -XX:+UseSerialGC -XX:TieredStopAtLevel=1"}
"""Saves the time of the optimizing compiler, which a short run does not earn back."""
DISTRIBUTION: Final = Download("org.keycloak:keycloak-quarkus-dist:26.0.7:tar.gz", _install)
KEYCLOAK: Final = Image(
    "keycloak/keycloak:26.0",
    "openjdk-17-jre-headless",
    HERE / "image",
    "",
    entrypoint="/opt/keycloak/bin/kc.sh",
    ports=[8080, 8443, 9000],
    environment=[f"{name}={value}" for name, value in QUICK_JVM.items()],
    config={"User": "1000"},
    download=DISTRIBUTION,
)
POSTGRES: Final = Image(
    "postgres:15",
    "postgresql-15",
    HERE / "postgres_image",
    "postgres",
    entrypoint="docker-entrypoint.sh",
    ports=[5432],
    volumes=["/var/lib/postgresql/data"],
    environment=["PGDATA=/var/lib/postgresql/data"],
    config={"StopSignal": "SIGINT"},
)
USERS: Final = "/admin/realms/master/users"
TOKEN_REUSE_S: Final = 20


class KeycloakDriver(HttpDriver):
    """Creates accounts as an administrator."""

    port = 8180
    _login: tuple[str, float] | None = None

    def check(self) -> None:
        """Count the accounts, which Keycloak does not cache."""
        self._log_in()
        self.request("GET", f"{USERS}/count")

    def write(self, key: str) -> None:
        """Create an account."""
        self._log_in()
        self.request_json("POST", USERS, {"username": f"user-{key}"})

    def read(self, keys: Sequence[str]) -> set[str]:
        """List the accounts."""
        self._log_in()
        users = self.request_json("GET", f"{USERS}?briefRepresentation=true&max=100000")
        return {user["username"].removeprefix("user-") for user in users}.intersection(keys)

    def _log_in(self) -> None:
        """Renew the token: it is valid for a minute, and only at the address that issued it."""
        login = (self.address, time.monotonic() // TOKEN_REUSE_S)
        if login == self._login:  # checking the password costs more CPU time than any request
            return
        self.headers, self._login = {}, None
        response = self.post_form(
            "/realms/master/protocol/openid-connect/token",
            grant_type="password",
            client_id="admin-cli",
            username=USER,
            password=PASSWORD,
        )
        token = parse_json(response)["access_token"]
        self.headers = {"Authorization": f"Bearer {token}"}
        self._login = login


APPLICATION: Final = Application(
    "keycloak",
    HERE / "project",
    lambda: [POSTGRES.build(), KEYCLOAK.build()],
    KeycloakDriver,
    good_release=Edit("compose.yaml", "RELEASE: first", "RELEASE: r{n}"),
    bad_releases=[Edit("compose.yaml", "//postgres/keycloak", "//postgres/missing{n}")],
    configuration_edit=Edit("keycloak.conf", "max-size=20", "max-size=2{n}"),
)
