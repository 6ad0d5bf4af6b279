"""Real machines by emulation, and the README's quick start on them.

`python -m tests.vms` is what `./dev.sh machines` runs: three new machines, everything that the
README says for them, a restart of all at once, a power cut of one, and the end. Needs root.
"""

from __future__ import annotations

import argparse
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from tests.lab.errors import LabError
from tests.vms.cluster import Machines, build_bundle
from tests.vms.durability import Durability
from tests.vms.encryption import Encryption
from tests.vms.installation import FromGit, FromWheel
from tests.vms.kernel import Kernel
from tests.vms.mtls_migration import Moves
from tests.vms.network import NAME
from tests.vms.reboots import Reboots
from tests.vms.shared_steps import Story, Transcript
from tests.vms.start_blank_machines import Empty
from tests.vms.tour import Tour
from tests.vms.unedited_jobs import UneditedJobs
from tests.vms.vpn import Vpn

COUNT: Final = 3  # as in the README
STORIES: Final = {
    "quickstart": Durability,
    "tour": Tour,
    "empty": Empty,
    "wheel": FromWheel,
    "git": FromGit,
    "moves": Moves,
    "encryption": Encryption,
    "reboots": Reboots,
    "kernel": Kernel,
    "vpn": Vpn,
    "jobs": UneditedJobs,
}
TRANSCRIPT: Final = Path(f".dev/{NAME.removeprefix('dray-')}.txt")


def main(arguments: Sequence[str] | None = None) -> int:
    """Do what the command line says, and return the exit code."""
    options = _parser().parse_args(arguments)
    story = STORIES[options.story]
    is_contained = options.contained or bool(options.emulate_from)
    count = 1 if story is UneditedJobs else options.count
    machines = Machines(count, options.suite, has_dray=story is Moves, is_contained=is_contained)
    if options.login:
        return subprocess.run(machines.all[options.login - 1].terminal(), check=False).returncode
    try:
        with machines.mine():
            if options.down:
                machines.down()
            else:
                bundle = options.bundle
                if bundle is None and not issubclass(story, Moves | Empty) and not options.first:
                    bundle = build_bundle()
                _run(
                    machines,
                    story,
                    bundle,
                    first=options.first,
                    emulate_from=options.emulate_from,
                    keep=options.keep or story is Empty,
                )
    except LabError as error:
        print(f"machines: {error}", file=sys.stderr)
        return 1
    return 0


def _parser() -> argparse.ArgumentParser:
    summary = (__doc__ or "").split("\n", maxsplit=1)[0]
    parser = argparse.ArgumentParser(prog="./dev.sh machines", description=summary)
    parser.add_argument(
        "--story",
        choices=STORIES,
        default="quickstart",
        help="the README's quick start, with databases and a power cut; every feature once; "
        "new machines that stay up; a cluster with an etcd of its own that gets "
        "certificates, new addresses and a backup; encrypted traffic; a rolling reboot; what "
        "depends on the kernel; a reboot over wg-quick; or a server's unit and cron jobs across "
        "an import (default: quickstart)",
    )
    parser.add_argument(
        "--count", type=int, choices=(1, 2, 3), default=COUNT, help="of machines, for moves"
    )
    parser.add_argument(
        "--contained",
        action="store_true",
        help="machines that share this one's kernel: as fast as this one",
    )
    parser.add_argument(
        "--emulate-from",
        metavar="STEP",
        help="run the earlier steps on contained machines, then boot their disks under emulation",
    )
    parser.add_argument("--suite", default="trixie", help="Debian's release (default: trixie)")
    parser.add_argument(
        "--bundle", type=Path, metavar="FILE", help="to install (default: a new one is built)"
    )
    parser.add_argument("--keep", action="store_true", help="leave the machines up at the end")
    kept = parser.add_argument_group("with machines that were kept")
    kept.add_argument("--from", dest="first", metavar="STEP", help="go on from a step")
    kept.add_argument("--login", type=int, metavar="N", help="log in to machine N")
    kept.add_argument("--down", action="store_true", help="end them")
    return parser


def _run(
    machines: Machines,
    kind: type[Story],
    bundle: Path | None,
    *,
    first: str | None,
    emulate_from: str | None,
    keep: bool,
) -> None:
    """Go through all steps on new machines, or on those that are there from one step on."""
    TRANSCRIPT.parent.mkdir(exist_ok=True)
    with TRANSCRIPT.open("a" if first else "w") as file:
        transcript = Transcript(file)
        story = kind(machines, transcript)
        steps = story.steps()
        names = list(steps)
        for name in filter(None, (first, emulate_from)):
            if name not in names:
                raise LabError(f"there is no step {name}, only {', '.join(names)}")
        try:
            if not first:
                transcript.say(f"{len(machines.all)} machines are made and started")
                machines.up()
            if bundle is not None:
                machines.provide_bundle(bundle)
            for name in names[names.index(first) if first else 0 :]:
                try:
                    if name == emulate_from:
                        story.switch_to_emulation()
                    steps[name]()
                except BaseException:
                    transcript.say(f"step {name} failed" + f"; retry with --from {name}" * keep)
                    raise
        finally:
            if not keep:
                machines.down()
        transcript.say(f"done; this is also in {TRANSCRIPT}")


if __name__ == "__main__":
    sys.exit(main())
