"""Records or checks many scenarios at a time, in labs of their own."""

import contextlib
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.differential import nameserver
from tests.differential.compare import find_faults
from tests.differential.imported import Stage, set_up_server
from tests.differential.runner import Program, format_transcript, run_scenario
from tests.differential.scenario import Spelling, load_differences, load_recording
from tests.e2e.cluster import cluster_on
from tests.lab import Lab
from tests.lab.etcd import EtcdCluster
from tests.lab.registry import Registry

NODES = 2
PARALLEL = 4


@contextlib.contextmanager
def _start_lab(hosts):
    with (
        Lab.up(hosts) as lab,
        tempfile.TemporaryDirectory() as directory,
        Registry(Path(directory), lab=lab) as registry,
    ):
        server = lab.switch_popen([sys.executable, "-P", nameserver.__file__, lab.switch_address])
        try:
            yield lab, registry
        finally:
            server.kill()
            server.wait()


@contextlib.contextmanager
def start_compose():
    """Yield Compose on one engine."""
    with _start_lab(1) as (lab, _):
        yield Program.for_compose(lab)


@contextlib.contextmanager
def start_dray(spelling, nodes=NODES):
    """Yield one spelling of dray, on some nodes."""
    with (
        _start_lab(nodes) as (lab, _),
        tempfile.TemporaryDirectory() as directory,
        EtcdCluster(1, Path(directory), hosts=lab.hosts[:1]) as etcd,
        cluster_on(lab, etcd, lab.hosts[:1], lab.hosts) as cluster,
    ):
        yield Program.for_dray(cluster, spelling)


@contextlib.contextmanager
def start_server(stage):
    """Yield a server at a stage of its migration; only a move needs a second node."""
    with (
        _start_lab(2 if stage is Stage.MOVED else 1) as (lab, registry),
        set_up_server(lab, registry, stage) as server,
    ):
        yield server


def run_all(function, program, scenarios):
    """Yield each scenario with `function(program, scenario)`, grouped by DNS settings."""
    for settings in sorted({scenario.host_resolv_conf for scenario in scenarios}):
        if settings:
            text = settings.replace("$NAMESERVER", program.lab.switch_address)
            for host in program.lab.hosts:
                host.exec(["tee", "/etc/resolv.conf"], stdin_text=text)
        group = [scenario for scenario in scenarios if scenario.host_resolv_conf == settings]
        shared = [scenario for scenario in group if not scenario.alone]
        with ThreadPoolExecutor(PARALLEL) as pool:
            yield from zip(shared, pool.map(function, [program] * len(shared), shared), strict=True)
        for scenario in group:
            if scenario.alone:
                yield scenario, function(program, scenario)


def check_scenario(program, scenario):
    """Run a scenario, and return a report of its faults; empty if there are none."""
    expected = load_recording(scenario)
    assert expected is not None, f"run `python -m tests.differential {scenario.name}` to record it"
    differences = load_differences()
    if program.spelling is not Spelling.OWN:
        absent = [n for n, d in differences.items() if d.scope == "own" or not program.spelling]
        scenario = scenario.drop_differences(absent)
    actual, outputs = run_scenario(program, scenario, expected)
    faults = find_faults(scenario, expected, actual, outputs, differences)
    return "\n".join([*faults, format_transcript(scenario, outputs)]) if faults else ""


def assert_no_faults(program, scenarios):
    """Check all scenarios, and fail with the report of each that has faults."""
    results = run_all(check_scenario, program, scenarios)
    reports = [f"{scenario.name}\n{report}" for scenario, report in results if report]
    assert not reports, "\n".join(reports)
