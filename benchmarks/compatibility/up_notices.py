"""Counts the notes and warnings that `dray up` prints for each application of a directory.

    python -m benchmarks.compatibility.up_notices DIRECTORY [--transcript FILE]

DIRECTORY/list.tsv has one line per application: its name, its directory and the arguments of
`dray up`, separated by tabs. The real command runs three times against a new cluster in this
process: as a dry run, for the first deployment, and again unchanged. The scheduler's API and its
planner are real. The three nodes are empty and find every image; their containers start at once.
Nothing is built: a further Compose file removes `build`.
Since only jobs exit, the warnings about other containers that exit or crash are not counted.

Every line that begins with "dray: " counts, for the applications whose deployment succeeds.
"""

import argparse
import asyncio
import contextlib
import hashlib
import io
import json
import os
import shlex
import statistics
import tempfile
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

from benchmarks.support.provenance import about
from dray.cli.app import main as run_cli
from dray.clock import SystemClock
from dray.cluster.ingress import NODE_LABEL, ON_DEMAND
from dray.convert import WIRE_MINOR
from dray.model import JOB_KINDS, AttemptReport, AttemptState, Health, NodeCapacity
from dray.node.system.signals import ChangeSignal
from dray.node.volumes.local.directories import LocalDirectories
from dray.node.volumes.transfers import VolumeTransfers
from dray.scheduler.features.risks import feature as risks
from dray.scheduler.planning.round.node_columns import ClusterViewBuilder
from dray.scheduler.planning.round.plan import plan_round
from dray.scheduler.planning.round.transactions import step_batches, verdict_batches
from dray.views import ImageInfo
from tests.contract.client.directory_nodes import Rig
from tests.contract.client.rig import PATIENT, FakeRelay, cluster
from tests.support.builders import EPOCH, GIB, a_node
from tests.support.fakes.engine import FakeEngine
from tests.support.fakes.runtime import FakeRuntime

STEPS = {"dry_run": ["--dry-run"], "first": [], "second": []}
ROUND_INTERVAL_S = 0.1
ROUND_CLOCK_STEP_S = 5.0  # so that monitor periods pass quickly
WAIT_TIMEOUT = "60s"


class Nodes(Rig):
    """Three nodes that store directories with the real code, and answer image lookups."""

    def __init__(self, made, root):
        self.made, self.nodes, log = made, {}, made.first.environment.log
        observed = {}
        for node_id, node in made.observed.nodes.items():
            info = replace(node.info, wire_minor=WIRE_MINOR, advertise_address="127.0.0.1")
            info = replace(info, capacity=NodeCapacity(16_000, 64 * GIB))
            observed[node_id] = replace(node, info=info)
            runtime = FakeRuntime(FakeEngine(SystemClock().unix_s))
            self.nodes[node_id] = SimpleNamespace(
                runtime=runtime,
                directories=LocalDirectories(runtime, root / info.name, log),
                volume_transfers=VolumeTransfers(runtime, log),
                agent=SimpleNamespace(volumes_changed=ChangeSignal()),
                clock=SystemClock(),
                cluster_id="cluster",
            )
        made.observed = replace(made.observed, nodes=observed)
        made.lead()
        self._open_default, made.first.relays.open = made.first.relays.open, self._open

    def _open_scripted(self, target, request):
        if (query := request.inspect_images) is None:
            return self._open_default(target, request)
        images = [
            ImageInfo(index=index, digests=(_digest(item.reference),) if query.in_registry else ())
            for index, item in enumerate(query.images)
        ]
        return contextlib.nullcontext(FakeRelay(images, request))

    async def run_tasks(self):
        """Commit the planner's rounds, and report each task as running, or completed if a job."""
        made, columns = self.made, ClusterViewBuilder()
        while True:
            snapshot, ids = made.first.mirror.snapshot, made.first.environment.ids
            planned = plan_round(
                snapshot,
                made.observed,
                columns,
                epoch=EPOCH,
                now_unix_s=made.clock.unix_s(),
                ids=ids,
            )
            verdicts = verdict_batches(snapshot, planned.plan.verdicts)
            for batch in (*verdicts, *step_batches(snapshot, planned.steps, EPOCH)):
                await made.write(*batch.operations)
            snapshot = made.first.mirror.snapshot
            for task in (task for share in snapshot.assignments.values() for task in share.tasks):
                if task.task_id not in made.observed.attempts:
                    spec = snapshot.services[task.slot.service_key].spec
                    made.report(_report(task, spec, made.clock.unix_s()))
            made.clock.ahead_s += ROUND_CLOCK_STEP_S
            made.lead()
            await asyncio.sleep(ROUND_INTERVAL_S)


def _digest(reference):
    return reference.partition("@")[2] or f"sha256:{hashlib.sha256(reference.encode()).hexdigest()}"


def _report(task, spec, now_unix_s):
    report = AttemptReport(
        task.task_id, 1, AttemptState.RUNNING, Health.HEALTHY, started_unix_s=now_unix_s
    )
    if spec.mode.kind in JOB_KINDS:
        return replace(report, state=AttemptState.COMPLETED, exit_code=0)
    return replace(report, address="10.192.2.2")


def run_command(words, environment):
    """Return a command's exit code, its standard output and its standard error."""
    out, err = io.StringIO(), io.StringIO()
    with contextlib.redirect_stdout(out), contextlib.redirect_stderr(err):
        return run_cli(words, environment), out.getvalue(), err.getvalue()


def remove_builds(arguments, environment, scratch):
    """Return the arguments of an application, with a file that replaces its builds by images."""
    status, text, _ = run_command(["config", "--format", "json", *arguments], environment)
    services = json.loads(text)["services"] if status == 0 else {}
    images = {name: spec.get("image", name) for name, spec in services.items() if "build" in spec}
    if not images:
        return arguments
    if "-f" not in arguments:
        lines = run_command(["config", "--environment", *arguments], environment)[1].splitlines()
        files = dict(line.partition("=")[::2] for line in lines)["COMPOSE_FILE"].split(":")
        arguments = [*arguments, *(word for file in files for word in ("-f", file))]
    entries = "".join(
        f"  {name}: {{build: !reset null, pull_policy: !reset null, image: {json.dumps(image)}}}\n"
        for name, image in images.items()
    )
    (scratch / "no-builds.yaml").write_text(f"services:\n{entries}")
    return [*arguments, "-f", str(scratch / "no-builds.yaml")]


async def deploy(arguments, environment, scratch):
    """Return the exit code and the standard error of each step, on a new cluster."""
    async with cluster() as made:
        made.limits = PATIENT
        # As `dray init` over ssh leaves it.
        manager = replace(a_node(1), is_manager=True, labels=((NODE_LABEL, ON_DEMAND),))
        await made.register(manager, a_node(2), a_node(3))
        tasks = asyncio.create_task(Nodes(made, scratch).run_tasks())
        environment, results = {**environment, "DRAY_HOST": str(made.first.address)}, {}
        for step, flags in STEPS.items():
            words = ["up", "--timeout", WAIT_TIMEOUT, *arguments, *flags]
            status, _, err = await asyncio.to_thread(run_command, words, environment)
            results[step] = status, err
            if status:  # refused, or it needs a node label or a device
                break
        tasks.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await tasks
        return results


def measure(directory, arguments):
    """Return the results of one application; it sees no Docker Engine and no login of this host."""
    with tempfile.TemporaryDirectory() as scratch, contextlib.chdir(directory):
        environment = {"HOME": scratch, "USER": "root", "PATH": scratch, "PWD": str(directory)}
        environment["DOCKER_HOST"] = f"unix://{scratch}/no-engine"
        logs = contextlib.redirect_stdout(io.StringIO())  # the scheduler's
        with mock.patch.dict(os.environ, environment, clear=True), logs:
            words = remove_builds(shlex.split(arguments), environment, Path(scratch))
            return asyncio.run(deploy(words, environment, Path(scratch)))


def main():
    """Print the counts of the applications that converge, and their medians."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("directory", type=Path)
    parser.add_argument("--transcript", type=Path, help="write all messages to this file")
    args = parser.parse_args()
    origin, root = about("up_notices"), args.directory.resolve()
    origin["command"] = "python -m benchmarks.compatibility.up_notices DIRECTORY"
    risks.PREVIEW_TIMEOUT_S = 60.0  # a busy machine must not change the output
    counts, failed, transcript = {}, [], []
    for line in filter(None, (root / "list.tsv").read_text().splitlines()):
        name, directory, arguments = line.split("\t")[:3]
        results, messages = measure(root / directory, arguments), {}
        for step, (status, err) in results.items():
            messages[step] = [line for line in err.splitlines() if line.startswith("dray: ")]
            transcript += [f"== {name}, {step}: exit code {status}", *messages[step]]
        if any(status for status, _ in results.values()):
            failed.append(name)
        else:
            counts[name] = {step: len(lines) for step, lines in messages.items()}
    if args.transcript:
        args.transcript.write_text("\n".join(transcript) + "\n")
    summary = {
        step: {"median": statistics.median(values), "max": max(values), "total": sum(values)}
        for step in STEPS
        if (values := [count[step] for count in counts.values()])
    }
    result = {"deployed": len(counts), "not_deployed": failed, **summary}
    per_application = {name: " ".join(map(str, count.values())) for name, count in counts.items()}
    print(json.dumps({"about": origin, **result, "applications": per_application}, indent=1))


if __name__ == "__main__":
    main()
