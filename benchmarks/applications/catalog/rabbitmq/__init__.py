"""RabbitMQ names its data directory after the host name, which this project leaves unset."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Final

from benchmarks.applications.application import Application, BadResponse, Edit
from benchmarks.applications.catalog.http_driver import BASIC_LOGIN, HttpDriver
from benchmarks.applications.catalog.images import Image

HERE: Final = Path(__file__).parent
RABBITMQ: Final = Image(
    "rabbitmq:3.10-management",
    "rabbitmq-server",
    HERE / "image",
    "rabbitmq-server",
    entrypoint="docker-entrypoint.sh",
    ports=[4369, 5671, 5672, 15671, 15672, 15691, 15692, 25672],
    volumes=["/var/lib/rabbitmq"],
    environment=["HOME=/var/lib/rabbitmq", "RABBITMQ_LOGS=-"],
)
QUEUE: Final = "/api/queues/%2F/orders"
PERSISTENT: Final = 2


class RabbitMqDriver(HttpDriver):
    """Publishes to a durable queue through the management API."""

    port = 15672
    headers = BASIC_LOGIN

    def check(self) -> None:
        """Have the broker publish and consume a message."""
        self.request("GET", "/api/aliveness-test/%2F")

    def write(self, key: str) -> None:
        """Declare the queue, as clients do when they connect, and publish a message."""
        self.request_json("PUT", QUEUE, {"durable": True})
        message = {
            "routing_key": "orders",
            "properties": {"delivery_mode": PERSISTENT},
            "payload": key,
            "payload_encoding": "string",
        }
        result = self.request_json("POST", "/api/exchanges/%2F/amq.default/publish", message)
        if not result.get("routed"):
            raise BadResponse("the message reached no queue")

    def read(self, keys: Sequence[str]) -> set[str]:
        """Fetch all messages, and leave them in the queue."""
        query = {"count": 100_000, "ackmode": "ack_requeue_true", "encoding": "auto"}
        messages = self.request_json("POST", f"{QUEUE}/get", query, tolerate=[404])
        return {message["payload"] for message in messages}.intersection(keys)


APPLICATION: Final = Application(
    "rabbitmq",
    HERE / "project",
    lambda: [RABBITMQ.build()],
    RabbitMqDriver,
    good_release=Edit("compose.yaml", "RELEASE: first", "RELEASE: r{n}"),
    bad_releases=[Edit("compose.yaml", "rabbitmq/rabbitmq.conf", "rabbitmq/advanced.config")],
    configuration_edit=Edit("rabbitmq.conf", "heartbeat = 60", "heartbeat = 6{n}"),
)
