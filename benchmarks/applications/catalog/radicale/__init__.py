"""Radicale is a calendar server that keeps its data in a directory of the project."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Final

from benchmarks.applications.application import Application, Edit
from benchmarks.applications.catalog.http_driver import BASIC_LOGIN, USER, HttpDriver
from benchmarks.applications.catalog.images import Image

HERE: Final = Path(__file__).parent
RADICALE: Final = Image(
    "tomsquest/docker-radicale:3.1",
    "radicale",
    HERE / "image",
    "radicale --config /config/config",
    entrypoint="docker-entrypoint.sh",
    ports=[5232],
    volumes=["/config", "/data"],
)
CALENDAR: Final = f"/{USER}/meetings/"
EVENT: Final = """\
BEGIN:VCALENDAR
VERSION:2.0
BEGIN:VEVENT
UID:{key}
DTSTART:20300101T090000Z
SUMMARY:{key}
END:VEVENT
END:VCALENDAR
"""


class RadicaleDriver(HttpDriver):
    """Stores events over CalDAV."""

    port = 5232
    headers = BASIC_LOGIN

    def set_up(self) -> None:
        """Create the calendar."""
        self.request("MKCALENDAR", CALENDAR, tolerate=[409])

    def check(self) -> None:
        """Read the properties of the user's directory."""
        self.request("PROPFIND", f"/{USER}/")

    def write(self, key: str) -> None:
        """Add an event."""
        self.request("PUT", f"{CALENDAR}{key}.ics", EVENT.format(key=key), "text/calendar")

    def read(self, keys: Sequence[str]) -> set[str]:
        """Export the calendar."""
        lines = set(self.download(CALENDAR).splitlines())
        return {key for key in keys if f"SUMMARY:{key}" in lines}


APPLICATION: Final = Application(
    "radicale",
    HERE / "project",
    lambda: [RADICALE.build()],
    RadicaleDriver,
    good_release=Edit("compose.yaml", "RELEASE: first", "RELEASE: r{n}"),
    bad_releases=[
        Edit("compose.yaml", "--config /config/config", "--config /config/missing{n}"),
        Edit("compose.yaml", "0.0.0.0:5232", "127.0.0.1:5232"),
    ],
    configuration_edit=Edit("config/config", "realm = Calendars", "realm = Calendars {n}"),
    host_directory="data",
)
