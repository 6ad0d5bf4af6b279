"""Node-RED runs on Node.js without root, and has a settings file mounted inside its volume."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Final

from benchmarks.applications.application import Application, BadResponse, Edit
from benchmarks.applications.catalog.downloads import Download
from benchmarks.applications.catalog.http_driver import HttpDriver
from benchmarks.applications.catalog.images import Image
from tests.lab.upstream import run_tool

HERE: Final = Path(__file__).parent


def _install(package: str, directory: Path) -> None:
    options = ("--omit=optional", "--ignore-scripts", "--prefer-offline", "--no-audit")
    run_tool("npm", "install", "--prefix", str(directory), *options, package)


NODE_RED: Final = Image(
    "nodered/node-red:4.0",
    "nodejs",
    HERE / "image",
    "",
    entrypoint="node node_modules/node-red/red.js --userDir /data",
    ports=[1880],
    config={"User": "node-red", "WorkingDir": "/usr/src/node-red"},
    download=Download("node-red@4.0.9", _install),
)


class NodeRedDriver(HttpDriver):
    """Deploys flows, as the editor does."""

    port = 1880

    def check(self) -> None:
        """Require that the flows run: Node-RED listens before it has loaded them."""
        if self.request_json("GET", "/flows/state").get("state") != "start":
            raise BadResponse("the flows have not started")

    def write(self, key: str) -> None:
        """Add a flow."""
        self.request_json("POST", "/flow", {"label": key, "nodes": []})

    def read(self, keys: Sequence[str]) -> set[str]:
        """List the flows."""
        self.check()
        return {flow.get("label") for flow in self.request_json("GET", "/flows")}.intersection(keys)


APPLICATION: Final = Application(
    "nodered",
    HERE / "project",
    lambda: [NODE_RED.build()],
    NodeRedDriver,
    good_release=Edit("compose.yaml", "RELEASE: first", "RELEASE: r{n}"),
    bad_releases=[Edit("compose.yaml", "space-size=256", "space-size=8")],
    configuration_edit=Edit("settings.js", '"Home"', '"Home {n}"'),
)
