"""Measures the commands of every day from an installed wheel, beside Compose. Prints JSON.

`python -m benchmarks.client.daily_commands [--parts PART…]` (as root, with `mmdebstrap` and
`micromamba`) runs the site of `cluster.visitor` on three managers, and under Compose on one of
them. The two take turns, and times are medians. A command that changes containers is timed until
it has exited and the site serves. `floor_s` is the time in which Python only imports gRPC and
protobuf, which no command can beat.

The part `compose` measures `dray compose`, and `short` and `long` dray's own commands. The part
`distance` runs dray alone, with 30 services. It derives a command's round trips from how much
longer it takes through a proxy that adds 100 ms to each, including the handshake of TCP.
Exits with 1 if a command of `dray compose` misses its target.
"""

from __future__ import annotations

import argparse
import json
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Final

from benchmarks.cluster.clustered import images
from benchmarks.cluster.clustered.cluster import start_cluster
from benchmarks.cluster.visitor.deployment import FILE
from benchmarks.support.provenance import about
from tests.compatibility.mixed_cluster import ROOT
from tests.lab import upstream

PARTS: Final = ("compose", "short", "long", "distance")
TIMEOUT_S: Final = 1800.0
# The longest time that `dray compose` may take: a multiple of Compose's time, plus seconds.
TARGETS: Final = {
    **dict.fromkeys(("ps", "logs web", "exec web true", "run --rm web true"), (1, 0.3)),
    "unchanged up": (1, 0.3),
    "first up": (1.5, 0.5),
    "restart": (1.5, 0.5),
}


def install_wheel(directory: Path) -> Path:
    """Install the checkout's wheel with the locked dependencies, and return its command."""
    uv, venv = str(Path(sys.executable).with_name("uv")), directory / "venv"

    def run_uv(*arguments: str | Path) -> None:
        subprocess.run([uv, "--quiet", *arguments], check=True, stdout=sys.stderr)

    run_uv(
        "build",
        "--wheel",
        "--no-build-isolation",
        "--python",
        sys.executable,
        "-o",
        directory,
        ROOT,
    )
    run_uv("venv", "--python", sys.executable, venv)
    (wheel,) = directory.glob("*.whl")
    options = ("--compile-bytecode", "--constraints", ROOT / "requirements.lock")
    run_uv("pip", "install", "--python", venv, *options, wheel)
    return venv / "bin/dray"


def add_targets(rows: dict[str, dict[str, float]]) -> bool:
    """Add its target to each row of `dray compose`; return whether all targets are met."""
    for name, row in rows.items():
        factor, extra_s = TARGETS[name]
        row["target_s"] = round(factor * row["compose_s"] + extra_s, 3)
    return all(row["dray_s"] <= row["target_s"] for row in rows.values())


def main() -> int:
    """Measure, and print the result."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=PARTS)
    args = parser.parse_args()
    result = about("client.daily_commands")
    compose = upstream.build("compose") / "docker-compose"
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        dray = install_wheel(directory)
        shutil.copytree(Path(FILE).parent, directory / "site")
        with start_cluster(
            "daily_commands", [images.SITE], is_encrypted=True, is_observed=False
        ) as cluster:
            host, timing = cluster.lab.host(1), Path(__file__).with_name("timing.py")
            arguments = (directory, dray, compose, host.address, images.SITE, *args.parts)
            done = cluster.lab.switch_exec(
                [sys.executable, "-I", timing, *arguments],
                environment={"XDG_CONFIG_HOME": cluster.config, "DOCKER_HOST": host.docker_url},
                timeout_s=TIMEOUT_S,
            )
    result |= json.loads(done.stdout)
    for row in (*result["rows"].values(), *result["compose_rows"].values()):
        row["ratio"] = round(row["dray_s"] / row["compose_s"], 2)
    result["meets_targets"] = add_targets(result["compose_rows"])
    print(json.dumps(result, indent=2))
    return int(not result["meets_targets"])


if __name__ == "__main__":
    sys.exit(main())
