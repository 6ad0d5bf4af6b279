"""WordPress keeps posts in MariaDB, and uploads in the anonymous volume of its image."""

from __future__ import annotations

import xmlrpc.client
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlsplit
from xml.parsers.expat import ExpatError

from benchmarks.applications.application import Application, BadResponse, Edit
from benchmarks.applications.catalog.http_driver import PASSWORD, USER, HttpDriver
from benchmarks.applications.catalog.images import Image

HERE: Final = Path(__file__).parent
MARIADB: Final = Image(
    "mariadb:10.11",
    "mariadb-server coreutils sed grep",
    HERE / "mariadb_image",
    "mariadbd",
    entrypoint="docker-entrypoint.sh",
    ports=[3306],
    volumes=["/var/lib/mysql"],
)
WORDPRESS: Final = Image(
    "wordpress:6.1",
    "wordpress wordpress-theme-twentytwentythree apache2 libapache2-mod-php php-mysql php-xml",
    HERE / "image",
    "apache2 -DFOREGROUND",
    entrypoint="docker-entrypoint.sh",
    ports=[80],
    volumes=["/var/www/html"],
    config={"WorkingDir": "/var/www/html", "StopSignal": "SIGWINCH"},
)


class WordPressDriver(HttpDriver):
    """Publishes posts over XML-RPC."""

    port = 8080

    def set_up(self) -> None:
        """Submit the installer's form."""
        self.post_form(
            "/wp-admin/install.php?step=2",
            weblog_title="Blog",
            user_name=USER,
            admin_password=PASSWORD,
            admin_password2=PASSWORD,
            admin_email=f"{USER}@example.com",
            blog_public="0",
        )
        self.check()

    def check(self) -> None:
        """Read the user's profile."""
        self._call("wp.getProfile")

    def write(self, key: str) -> None:
        """Upload a file, and publish a post with its path."""
        file = {"name": f"{key}.txt", "type": "text/plain", "bits": key.encode()}
        path = urlsplit(self._call("wp.uploadFile", file)["url"]).path
        post = {"post_title": key, "post_content": path, "post_status": "publish"}
        self._call("wp.newPost", post)

    def read(self, keys: Sequence[str]) -> set[str]:
        """List the posts, and download their files."""
        posts = self._call("wp.getPosts", {"number": 100_000}, ["post_title", "post_content"])
        paths = {post["post_title"]: post["post_content"] for post in posts}
        return {key for key in keys if key in paths and self.download(paths[key]) == key}

    def _call(self, method: str, *arguments: Any) -> Any:
        body = xmlrpc.client.dumps((1, USER, PASSWORD, *arguments), method)
        response = self.request("POST", "/xmlrpc.php", body, "text/xml")
        try:
            return xmlrpc.client.loads(response)[0][0]
        except (xmlrpc.client.Error, ExpatError) as error:
            raise BadResponse(f"{method} failed: {error}") from error


APPLICATION: Final = Application(
    "wordpress",
    HERE / "project",
    lambda: [MARIADB.build(), WORDPRESS.build()],
    WordPressDriver,
    good_release=Edit("compose.yaml", "RELEASE: first", "RELEASE: r{n}"),
    bad_releases=[
        Edit("compose.yaml", "WORDPRESS_DB_HOST: db", "WORDPRESS_DB_HOST: db:3307"),
        Edit("compose.yaml", "--max-connections=50", "--no-such-option={n}"),
    ],
    configuration_edit=Edit("uploads.ini", "64M", "6{n}M"),
)
