"""Takes applications through a sequence of steps, and yields the findings of each step."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from benchmarks.applications.application import Application
from benchmarks.applications.checks import Finding, compare
from benchmarks.applications.hosts import ClusterSettings, Hosts, create_hosts
from benchmarks.applications.installation import Installation
from benchmarks.applications.plan import Step
from benchmarks.applications.steps import Operator
from tests.lab.errors import LabError

TIMEOUT_S: Final = 180.0


@dataclass(frozen=True, slots=True)
class Result:
    """The findings of one step for one application."""

    number: int
    step: Step
    application: str
    writes_read: int
    findings: Sequence[Finding]


def run_steps(
    applications: Sequence[Application],
    steps: Sequence[Step],
    seed: int,
    logs: Path,
    settings: ClusterSettings,
    timeout_s: float,
) -> Iterator[Result]:
    """Run each application as a project of its own, on the same hosts. A fault ends nothing.

    Raises:
        LabError: The lab has failed, or an application could not take part in all steps.
    """
    archives = [path for application in applications for path in application.build_images()]
    errors = []
    with create_hosts(list(dict.fromkeys(archives)), logs, settings) as hosts:
        installations = [
            Installation(application, hosts, server, timeout_s)
            for application in applications
            for server in (hosts.compose_server, hosts.dray_server)
        ]
        for number, step in enumerate(steps, start=1):
            for name in _repair(hosts, installations):
                errors.append(f"{name} could not be repaired after step {number - 1}")
                installations = [other for other in installations if other.name != name]
            if not installations:
                break
            hosts.report(f"step {number} of {len(steps)}: {step}")
            for installation in installations:
                installation.begin_step(number)
            Operator(hosts, installations, step, f"{seed}-{number}", timeout_s).perform()
            hosts.in_parallel(Installation.end_step, installations)
            hosts.in_parallel(Installation.sample_status, installations[1::2])
            for compose, dray in zip(installations[::2], installations[1::2], strict=True):
                findings = compare(step.kind, compose.outcome, dray.outcome)
                _report_findings(hosts, compose, findings)
                if number == 1 and compose.outcome.error:  # its image or its driver is broken
                    errors.append(f"{compose.name} does not start under Compose")
                    installations = [other for other in installations if other.name != dray.name]
                yield Result(number, step, dray.name, len(dray.outcome.kept), findings)
    if errors:
        raise LabError("; ".join(errors))


def _repair(hosts: Hosts, installations: Sequence[Installation]) -> set[str]:
    """Repair what the last step has broken, and return the applications that stay broken."""
    results = zip(installations, hosts.in_parallel(Installation.repair, installations), strict=True)
    return {installation.name for installation, is_working in results if not is_working}


def _report_findings(hosts: Hosts, compose: Installation, findings: Sequence[Finding]) -> None:
    for failure in filter(None, (compose.outcome.error, *compose.outcome.failed_commands)):
        hosts.report(f"  {compose.name} fails under Compose: {failure}")
    if compose.outcome.error:  # for the transcript
        compose.run("logs", "--tail", "30", may_fail=True)
    if compose.outcome.lost:
        hosts.report(f"  {compose.name} loses {len(compose.outcome.lost)} writes under Compose")
    for finding in findings:
        verdict = "accepted" if finding.accepted else "FAULT"
        hosts.report(f"  {verdict}: {compose.name}: {finding.rule}: {finding.message}")
    if not all(finding.accepted for finding in findings):  # for the transcript
        hosts.dray("ps", "-a", "-p", compose.name)
        hosts.dray("events", "--tail", "100")
        hosts.dray("logs", "-p", compose.name, "--tail", "30")
