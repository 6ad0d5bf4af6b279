"""Runs the tools of Docker Swarm's users against a Swarm and against dray. Prints JSON.

`python -m benchmarks.compatibility.swarm_tools --dozzle PROGRAM --ansible PROGRAM …` (as root)
takes the programs that you have. Three hosts of the lab are a Swarm first and a cluster of dray
then. Each tool gets the same files on both, and `differences` lists what it then saw or did
otherwise. Read the figures, too: a tool that fails alike on both makes no difference.
"""

from __future__ import annotations

import argparse
import json
import sys
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Final

from benchmarks.compatibility.swarm_tools.cluster import SCENES, Scene
from benchmarks.compatibility.swarm_tools.declarative_tools import ansible, terraform
from benchmarks.compatibility.swarm_tools.socket_mounting_tools import (
    cronjob,
    dozzle,
    portainer_agent,
)
from benchmarks.support.provenance import about

TOOLS: Final[Mapping[str, tuple[Callable[[Scene, Path], dict[str, Any]], str]]] = {
    "cronjob": (cronjob, "swarm-cronjob"),
    "dozzle": (dozzle, "Dozzle"),
    "portainer_agent": (portainer_agent, "Portainer's agent"),
    "terraform": (terraform, "terraform or tofu, with terraform-provider-docker in its folder"),
    "ansible": (ansible, "ansible-playbook, whose Python has docker and jsondiff"),
}


def main() -> None:
    """Run the tools and print."""
    parser = argparse.ArgumentParser(description=__doc__)
    for name, (_, what) in TOOLS.items():
        parser.add_argument(f"--{name.replace('_', '-')}", type=Path, metavar="PROGRAM", help=what)
    parser.add_argument("--only", choices=list(SCENES), help="leave the other one out")
    given = parser.parse_args()
    programs = {name: path for name in TOOLS if (path := getattr(given, name))}
    told = about("swarm_tools")
    seen: dict[str, dict[str, dict[str, Any]]] = {name: {} for name in programs}
    for way in [given.only] if given.only else SCENES:
        with SCENES[way]() as scene:
            for name, program in programs.items():
                seen[name][way] = TOOLS[name][0](scene, program)
                print(way, name, seen[name][way], file=sys.stderr, flush=True)
    differences = [
        f"{name}: {what}"
        for name, ways in seen.items()
        for what in ways.get("swarm", {})
        if "dray" in ways and ways["swarm"][what] != ways["dray"].get(what)
    ]
    print(json.dumps({**told, "differences": differences, "figures": seen}, indent=2))


if __name__ == "__main__":
    main()
