"""The same commands give the same results on Swarm 29.6 and on dray, with three Docker CLIs.

All selected scenarios run first, side by side in one lab; each test then compares two transcripts.
`-k 'cli29 and rollback'` selects some. The transcripts are kept in .dev/swarm-comparison.
"""

import contextlib
import difflib
import shutil
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

import pytest

from tests.e2e.hosts import TOKEN, Machines
from tests.lab import Lab, releases, upstream
from tests.lab.swarm import ENGINE, form_swarm
from tests.upstream.swarm import resource_scenarios, service_scenarios
from tests.upstream.swarm.differences import DIFFERENCES
from tests.upstream.swarm.scenario_shell import Cluster, Shell, Step

Case = tuple[Callable[[Shell], None], str]  # a scenario and a CLI

CLIS: Final = {
    "cli29": lambda: upstream.build("docker-29") / "docker",
    "cli28": lambda: upstream.build("docker-cli-28") / "docker",
    "cli20": lambda: releases.root_of("bookworm") / "usr/bin/docker",
}
# These depend on what the CLI sends and how it waits. The others run with the newest CLI only.
EVERY_CLI: Final = (
    *(
        service_scenarios.create_scale_remove,
        service_scenarios.update,
        service_scenarios.manual_rollback,
    ),
    *(service_scenarios.replicated_job, service_scenarios.logs, resource_scenarios.stack),
)
CASES: Final = [
    (scenario, cli)
    for scenario in (
        *service_scenarios.SCENARIOS,
        *resource_scenarios.SCENARIOS,
        *resource_scenarios.EXCLUSIVE_SCENARIOS,
    )
    for cli in CLIS
    if cli == "cli29" or scenario in EVERY_CLI
]
# Beside other scenarios, Swarm sometimes rejects one of the crash loop's three attempts.
RUN_ALONE: Final = (service_scenarios.crash_loop, *resource_scenarios.EXCLUSIVE_SCENARIOS)
PARALLEL_SCENARIOS: Final = 6  # on each cluster; a waiting CLI polls five times a second
TRANSCRIPTS: Final = releases.CHECKOUT / ".dev/swarm-comparison"
CLEAN_UP: Final = "docker service ls -q -f name=$N | xargs -r docker service rm"


def case_id(case: Case) -> str:
    """Name a case."""
    return f"{case[0].__name__}-{case[1]}"


@contextlib.contextmanager
def start_clusters() -> Iterator[dict[str, Cluster]]:
    """Start dray and Swarm, each with a manager and a worker on Docker 29."""
    with Lab.up(4, releases=[releases.DOCKER_29] * 4, engines=({}, {}, ENGINE, ENGINE)) as lab:
        manager, worker, *swarm = lab.hosts
        machines = Machines(lab)
        try:
            for host in (manager, worker):
                machines.run(host, HOME="/run")
            form_swarm(swarm, managers=1)
            output = machines.dray(manager, "init", "--advertise", manager.address)
            machines.join(worker, TOKEN.findall(output)[0])
            yield {
                "swarm": Cluster(swarm[0].docker_socket, *swarm),
                "dray": Cluster(manager.outside_path("/run/dray/docker.sock"), manager, worker),
            }
        finally:
            machines.kill()
            shutil.copy(lab.directory / f"{manager.name}.run.log", TRANSCRIPTS)


def run_cases(
    system: str, cluster: Cluster, cases: Sequence[Case], directory: Path
) -> dict[Case, list[Step]]:
    """Run the cases on one cluster, and return their steps."""

    def run(case: Case) -> list[Step]:
        scenario, cli = case
        name = f"t{CASES.index(case):03}"
        shell = Shell(cluster, CLIS[cli](), name, directory / system / name)
        scenario(shell)
        shell.execute(CLEAN_UP)
        transcript = "".join(format_step(step, step.lines) for step in shell.steps)
        (TRANSCRIPTS / f"{case_id(case)}.{system}").write_text(transcript)
        return shell.steps

    parallel = [case for case in cases if case[0] not in RUN_ALONE]
    with ThreadPoolExecutor(PARALLEL_SCENARIOS) as pool:
        steps = dict(zip(parallel, pool.map(run, parallel), strict=True))
    return steps | {case: run(case) for case in cases if case not in steps}


def format_step(step: Step, lines: Sequence[str]) -> str:
    """Format a command with lines about its result, and its error output."""
    details = (*lines, *(f"# {line}" for line in step.stderr.splitlines()))
    return f"$ {step.command}\n" + "".join(f"    {line}\n" for line in details)


def list_changes(swarm: Step, dray: Step) -> tuple[str, ...]:
    """Return the lines that only Swarm has, then those that only dray has."""
    lines = list(difflib.ndiff(swarm.lines, dray.lines))
    return tuple(line for sign in "-+" for line in lines if line.startswith(sign))


@pytest.fixture(scope="module")
def results(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> dict[str, dict[Case, list[Step]]]:
    """Run the selected cases on both clusters."""
    items = [item for item in request.session.items if item.path == request.path]
    cases = [item.callspec.params["case"] for item in items]
    directory = tmp_path_factory.mktemp("shells")
    TRANSCRIPTS.mkdir(parents=True, exist_ok=True)
    with start_clusters() as clusters, ThreadPoolExecutor() as pool:
        futures = {
            system: pool.submit(run_cases, system, cluster, cases, directory)
            for system, cluster in clusters.items()
        }
        return {system: future.result() for system, future in futures.items()}


@pytest.mark.timeout(1200)
@pytest.mark.parametrize("case", CASES, ids=case_id)
def test_dray_agrees_with_swarm(results: dict[str, dict[Case, list[Step]]], case: Case) -> None:
    """Swarm does what the scenario expects, and dray differs exactly as declared."""
    problems = []
    for swarm, dray in zip(results["swarm"][case], results["dray"][case], strict=True):
        declared = DIFFERENCES[swarm.difference].changes if swarm.difference else ()
        changes = list_changes(swarm, dray)
        if not swarm.is_as_expected:
            problems.append(format_step(swarm, ("the scenario is wrong; Swarm:", *swarm.lines)))
        if changes != declared:
            note = [f"declared as {swarm.difference}: {declared}"] if declared else []
            problems.append(format_step(dray, (*note, *changes)))
    if problems:
        pytest.fail("".join(problems), pytrace=False)
