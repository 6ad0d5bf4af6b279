"""Gitea keeps repositories and a SQLite database in a directory of the project."""

from __future__ import annotations

import base64
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from benchmarks.applications.application import Application, Edit
from benchmarks.applications.catalog.downloads import Download
from benchmarks.applications.catalog.http_driver import BASIC_LOGIN, PASSWORD, USER, HttpDriver
from benchmarks.applications.catalog.images import Image
from tests.lab.upstream import install_from_conda

HERE: Final = Path(__file__).parent
GITEA: Final = Image(
    "gitea/gitea:1.25",
    "git",
    HERE / "image",
    "gitea web",
    entrypoint="docker-entrypoint.sh",
    ports=[22, 3000],
    volumes=["/data"],
    environment=["USER=git", "GITEA_CUSTOM=/data/gitea"],
    download=Download("gitea==1.25.5", install_from_conda),
)
REPOSITORY: Final = f"/api/v1/repos/{USER}/notes"


class GiteaDriver(HttpDriver):
    """Commits files and opens issues."""

    port = 3000
    headers = BASIC_LOGIN

    def set_up(self) -> None:
        """Register the first user, and create a repository."""
        self.post_form(
            "/user/sign_up",
            user_name=USER,
            email=f"{USER}@example.com",
            password=PASSWORD,
            retype=PASSWORD,
            tolerate=[303],
        )
        repository = {"name": "notes", "auto_init": True}
        self.request_json("POST", "/api/v1/user/repos", repository, tolerate=[409])

    def check(self) -> None:
        """Read a file of the repository."""
        self.request("GET", f"{REPOSITORY}/raw/README.md")

    def write(self, key: str) -> None:
        """Commit a file, and open an issue."""
        content = base64.b64encode(key.encode()).decode()
        self.request_json("POST", f"{REPOSITORY}/contents/{key}", {"content": content})
        self.request_json("POST", f"{REPOSITORY}/issues", {"title": key})

    def read(self, keys: Sequence[str]) -> set[str]:
        """List the issues, and download their files."""
        titles, page = set(), 1
        while issues := self.request_json("GET", f"{REPOSITORY}/issues?page={page}"):
            titles.update(issue["title"] for issue in issues)
            page += 1
        listed = titles.intersection(keys)
        return {key for key in listed if self.download(f"{REPOSITORY}/raw/{key}") == key}


APPLICATION: Final = Application(
    "gitea",
    HERE / "project",
    lambda: [GITEA.build()],
    GiteaDriver,
    good_release=Edit("compose.yaml", "RELEASE=first", "RELEASE=r{n}"),
    bad_releases=[
        # Gitea tries to connect for 30 s before it exits.
        Edit("compose.yaml", "DB_TYPE=sqlite3", "DB_TYPE=postgres"),
        Edit("compose.yaml", "HTTP_PORT=3000", "HTTP_PORT=3001"),
    ],
    configuration_edit=Edit("gitea.env", "NUM=20", "NUM=2{n}"),
    host_directory="gitea",
)
