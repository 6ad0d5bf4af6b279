"""Writes the Compose file that keeps a project's own programs from running.

It is passed after the project's files, which stay as they are. It replaces only these:

- `image`: busybox, from the lab's registry. An image that the project builds keeps its name,
  unless that names a registry: then it is taken to be published, in a registry that refuses pushes.
- `build`: a Dockerfile of one line. Compose builds nothing.
- `entrypoint` and `command`: a program that sleeps, or that exits with 0 if another service waits
  for its completion. Hooks are dropped.
- `healthcheck`: one that passes if another service waits for it, otherwise none.
- `ulimits` and `privileged` are dropped, because a lab host may be unable to grant them.
- An absolute bind source that this machine lacks moves below /var/lib, because lab hosts share the
  rest of the machine's file system, where Docker would create it.

The image has the users that the projects name. A service without `user` runs as root.
"""

import json
import zlib
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, Final

from benchmarks.compatibility.projects.checkouts import Checkout
from benchmarks.compatibility.projects.views import find_targets, format_job_script
from dray.images import names_registry
from tests.lab.images import Image

STAND_IN: Final = "dray-test/stand-in:1"
PUBLISHED: Final = "dray-test/published:1"
_SLEEP: Final = """#!/bin/sh
trap 'exit 0' TERM INT QUIT
while :; do /bin/sleep 1000 & wait $!; done
"""
_HOST_DIRECTORIES: Final = ("/etc/", "/var/lib/", "/var/log/", "/var/run/", "/run/")
_RESET: Final = "!reset null"


def make_image(configs: Iterable[Mapping[str, Any]]) -> Image:
    """Return the stand-in image, with every user and group that a service names."""
    users = [spec.get("user", "") for config in configs for spec in config["services"].values()]
    names = {name for user in users for name in user.split(":") if name and not name.isdigit()}
    ids = {name: 10_000 + zlib.crc32(name.encode()) % 10_000 for name in sorted(names)}
    ids["root"] = 0
    files = {
        "/stand-in": _SLEEP,
        "/etc/passwd": "".join(f"{name}:x:{n}:{n}::/:/bin/sh\n" for name, n in ids.items()),
        "/etc/group": "".join(f"{name}:x:{n}:\n" for name, n in ids.items()),
    }
    return Image(STAND_IN, files=files, config={"Entrypoint": ["/stand-in"]})


def list_awaited(config: Mapping[str, Any], condition: str) -> set[str]:
    """Return the services that others depend on with a condition."""
    return {
        name
        for service in config["services"].values()
        for name, dependency in service.get("depends_on", {}).items()
        if dependency["condition"] == condition and name in config["services"]
    }


def write_stand_ins(checkout: Checkout, registry: str = "") -> Path:
    """Write the file beside a checkout. Without a registry, nothing is pulled or built."""
    context = checkout.root / "stand-in"
    context.mkdir()
    (context / "Dockerfile").write_text(f"FROM {STAND_IN}\n")
    services = checkout.config["services"]
    built = {service.get("image") for service in services.values() if "build" in service}
    targets = find_targets(checkout)
    jobs = list_awaited(checkout.config, "service_completed_successfully")
    checked = list_awaited(checkout.config, "service_healthy")
    lines = ["services:"]
    for name, service in services.items():
        keys = dict.fromkeys(("command", "ulimits", "privileged", "post_start", "pre_stop"), _RESET)
        script = format_job_script(name, targets[name]) if name in targets else "exit 0"
        job = ["/bin/sh", "-c", script.replace("$", "$$")]
        keys["entrypoint"] = _override(job if name in jobs else ["/stand-in"])
        passing = {"test": ["CMD", "/bin/true"], "interval": "4s"}
        keys["healthcheck"] = _override(passing if name in checked else {"disable": True})
        if not registry:
            keys |= {"image": STAND_IN, "build": _RESET, "pull_policy": "never"}
        elif service.get("image") not in built:
            keys["image"] = f"{registry}/{STAND_IN}"
        elif names_registry(service.get("image", "")):
            keys["image"] = f"{registry}/{PUBLISHED}"
        if registry and "build" in service:
            keys["build"] = _override({"context": str(context)})
        if moved := _move_missing_sources(checkout, service):
            keys["volumes"] = json.dumps(moved)
        lines += [f"  {name}:", *(f"    {key}: {value}" for key, value in keys.items())]
    path = context / "compose.yaml"
    path.write_text("\n".join(lines) + "\n")
    return path


def _override(value: object) -> str:
    return f"!override {json.dumps(value)}"


def _move_missing_sources(checkout: Checkout, service: Mapping[str, Any]) -> list[str]:
    return [
        f"/var/lib/stand-in{source}:{mount['target']}:{'ro' if mount.get('read_only') else 'rw'}"
        for mount in service.get("volumes", ())
        if mount["type"] == "bind"
        and not checkout.is_local(source := mount["source"])
        and not source.startswith(_HOST_DIRECTORIES)
        and not Path(source).exists()
    ]
