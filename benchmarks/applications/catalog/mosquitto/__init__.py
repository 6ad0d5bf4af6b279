"""Mosquitto is an MQTT broker that saves its retained messages to one file."""

from __future__ import annotations

import socket
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from benchmarks.applications.application import Application, BadResponse, Driver, Edit
from benchmarks.applications.catalog.http_driver import CONNECT_TIMEOUT_S, RESPONSE_TIMEOUT_S
from benchmarks.applications.catalog.images import Image

HERE: Final = Path(__file__).parent
MOSQUITTO: Final = Image(
    "eclipse-mosquitto:2",
    "mosquitto",
    HERE / "image",
    "mosquitto -c /mosquitto/config/mosquitto.conf",
    entrypoint="docker-entrypoint.sh",
    ports=[1883],
    volumes=["/mosquitto/data", "/mosquitto/log"],
)
# The first bytes of MQTT 3.1.1 packets.
CONNECT, PUBACK, SUBSCRIBE, PINGREQ, PINGRESP = 0x10, 0x40, 0x82, 0xC0, 0xD0
RETAINED_QOS_0, RETAINED_QOS_1 = 0x31, 0x33
CONNECT_OPTIONS: Final = bytes([4, 2, 0, 60])  # the version, a clean session, the keep-alive time
PACKET_ID: Final = b"\0\1"
BODY_BYTES_MAX: Final = 127  # the length of a longer body takes several bytes
Packet = tuple[int, bytes]


class MosquittoDriver(Driver):
    """Publishes a retained message for each key, with the key as its topic."""

    def check(self) -> None:
        """Connect and ping."""
        self._exchange([])

    def write(self, key: str) -> None:
        """Publish a message that the broker must acknowledge."""
        message = (RETAINED_QOS_1, _encode(key) + PACKET_ID + b"on")
        if (PUBACK, PACKET_ID) not in self._exchange([message]):
            raise BadResponse("the broker did not acknowledge the message")

    def read(self, keys: Sequence[str]) -> set[str]:
        """Subscribe to the topics."""
        received = self._exchange([(SUBSCRIBE, PACKET_ID + _encode(key) + b"\0") for key in keys])
        return {key for key in keys if (RETAINED_QOS_0, _encode(key) + b"on") in received}

    def _exchange(self, packets: Sequence[Packet]) -> set[Packet]:
        """Send packets and then a ping, and return what arrives up to the ping's response."""
        connect = (CONNECT, _encode("MQTT") + CONNECT_OPTIONS + _encode(""))
        received: set[Packet] = set()
        with (
            socket.create_connection((self.address, 1883), CONNECT_TIMEOUT_S) as connection,
            connection.makefile("rb") as stream,
        ):
            connection.settimeout(RESPONSE_TIMEOUT_S)
            for kind, body in (connect, *packets, (PINGREQ, b"")):
                assert len(body) <= BODY_BYTES_MAX
                connection.sendall(bytes([kind, len(body)]) + body)
            while (PINGRESP, b"") not in received:
                kind_byte, length_byte = stream.read(1), stream.read(1)
                if not length_byte:
                    raise BadResponse("the broker closed the connection")
                received.add((ord(kind_byte), stream.read(ord(length_byte))))
        return received


def _encode(text: str) -> bytes:
    return len(text).to_bytes(2) + text.encode()


APPLICATION: Final = Application(
    "mosquitto",
    HERE / "project",
    lambda: [MOSQUITTO.build()],
    MosquittoDriver,
    good_release=Edit("compose.yaml", "RELEASE=first", "RELEASE=r{n}"),
    # With the image's own configuration, the broker listens only on the loopback interface.
    bad_releases=[Edit("compose.yaml", ":/mosquitto/config", ":/mosquitto/conf")],
    configuration_edit=Edit("config/mosquitto.conf", "connections 500", "connections 50{n}"),
)
