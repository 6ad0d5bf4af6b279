"""A Flask site with a SQLite file and uploads hands jobs to Celery, with beat and Redis."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Final

from benchmarks.applications.application import Application, Edit, QueueDriver
from benchmarks.applications.catalog.http_driver import HttpDriver
from benchmarks.applications.catalog.images import Image

HERE: Final = Path(__file__).parent
REDIS: Final = Image(
    "redis:7",
    "redis-server",
    HERE / "redis_image",
    "redis-server",
    entrypoint="docker-entrypoint.sh",
    ports=[6379],
    volumes=["/data"],
    config={"WorkingDir": "/data"},
)
SHOP: Final = Image(
    "dray-test/shop:1",
    "python3-celery python3-redis python3-psycopg2 python3-flask python3-gdbm gunicorn",
    HERE / "image",
    "gunicorn --bind 0.0.0.0:8000 --timeout 120 shop:site",
    ports=[8000],
    config={"WorkingDir": "/app"},
)


class CeleryDriver(HttpDriver, QueueDriver):
    """Places orders and requests invoices."""

    port = 8000

    def check(self) -> None:
        """Load the page that needs both SQLite and Redis."""
        self.request("GET", "/")

    def write(self, key: str) -> None:
        """Place an order with an attachment."""
        self.request("PUT", f"/orders/{key}", key)

    def read(self, keys: Sequence[str]) -> set[str]:
        """List the orders with their attachments."""
        attachments = self.request_json("GET", "/orders")
        return {key for key in keys if attachments.get(key) == key}

    def enqueue(self, key: str) -> None:
        """Request an invoice."""
        self.request("PUT", f"/invoices/{key}")

    def is_done(self, key: str) -> bool:
        """Return whether the invoice was sent, which takes both the worker and beat."""
        return self.request("GET", f"/invoices/{key}") == "sent"


APPLICATION: Final = Application(
    "celery",
    HERE / "project",
    lambda: [REDIS.build(), SHOP.build()],
    CeleryDriver,
    good_release=Edit("compose.yaml", "RELEASE: first", "RELEASE: r{n}"),
    bad_releases=[
        # Gunicorn listens at once, but the site waits 25 s for this file and then crashes.
        Edit("compose.yaml", "/conf/shop.toml", "/conf/missing{n}.toml"),
        # Every process keeps running, but none reaches Redis.
        Edit("compose.yaml", "redis://redis:6379", "redis://redis:6380"),
    ],
    configuration_edit=Edit("conf/shop.toml", '"Shop"', '"Shop {n}"'),
    host_directory="uploads",
)
