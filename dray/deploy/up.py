"""Implements `client.up`: a deployment that reports its outcome as a result or an exception."""

from __future__ import annotations

import asyncio
import io
import logging
import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final, TextIO

from dray.contexts.settings import read_process_environment
from dray.deploy.deployment import Deployment
from dray.deploy.result import UpResult
from dray.deploy.rollout.progress import RolloutTracker, WaitOutcome
from dray.deploy.rollout.releases import describe_releases
from dray.deploy.waiting import (
    describe_failure,
    fetch_log_tails,
    list_failure_reasons,
    select_awaited_revisions,
    wait_with_timeout,
)
from dray.errors import DeployFailed, DeployRolledBack, DeployTimedOut, ResourceExhausted
from dray.views import ClientStep

if TYPE_CHECKING:
    from dray.client import Client
    from dray.deploy.files import FileSelection
    from dray.deploy.options import DeployOptions
    from dray.views import ApplyProjectResponse


_WARNING_PATTERN: Final = re.compile(r"^(?:dray: )?warning: (.*)", re.MULTILINE)
_ERROR_BY_OUTCOME: Final[Mapping[WaitOutcome, type[DeployFailed]]] = {
    WaitOutcome.ROLLED_BACK: DeployRolledBack,
    WaitOutcome.PENDING: DeployTimedOut,
}


@dataclass(frozen=True, slots=True)
class _LoggedOutput:
    """Logs and keeps the warnings of a deployment (`DeployOutput`)."""

    err: TextIO
    is_color: bool = False
    warnings: list[str] = field(default_factory=list)

    def warn(self, text: str) -> None:
        self.warnings.append(text.removeprefix("warning: "))
        logging.getLogger("dray").warning("%s", self.warnings[-1])


async def deploy_project(
    client: Client,
    selection: FileSelection,
    options: DeployOptions,
    *,
    variables: Mapping[str, str],
    wait: bool,
    progress: TextIO | None,
) -> UpResult:
    """Deploy a project as `client.up` describes."""
    unshown = io.StringIO()
    output = _LoggedOutput(progress or unshown)
    environment = {**read_process_environment(), **variables}
    deployment = await asyncio.to_thread(
        Deployment, selection, options, environment, output, shows_details=True
    )
    await deployment.prepare(client)
    build_output_length = 0
    while isinstance(response := await deployment.apply(client), ClientStep):
        await asyncio.to_thread(deployment.build_images)
        build_output_length = unshown.tell()
    # Image transfers print their warnings between the lines of their progress.
    for warning in _WARNING_PATTERN.findall(unshown.getvalue(), build_output_length):
        output.warn(warning)
    project = deployment.loaded.project.name
    if options.dry_run:
        _check_capacity(project, response)
    elif wait:
        await _wait_for_services(client, output, project, response, options.timeout_s)
        if await deployment.check_if_overwritten(client, response):
            raise DeployFailed(
                f"project {project} was changed during the deployment, and differs from its files",
                hint="deploy again to overwrite that change",
                context={"project": project},
            )
    if not options.dry_run:
        await deployment.warn_if_unprotected(client, wait=wait)
    return UpResult(project, response.revision, response.services, tuple(output.warnings))


def _check_capacity(project: str, response: ApplyProjectResponse) -> None:
    for pending in response.unplaced:
        if (slot := pending.slots[0]).project == project:
            raise ResourceExhausted(
                f"{project}/{slot.service} would not be placed: {pending.summary}",
                hint=pending.smallest_change,
            )


async def _wait_for_services(
    client: Client,
    output: _LoggedOutput,
    project: str,
    response: ApplyProjectResponse,
    timeout_s: float,
) -> None:
    revisions = select_awaited_revisions(response.services)
    if not revisions:
        return

    def show(lines: list[str]) -> None:
        output.err.writelines(f"{line}\n" for line in lines)

    tracker = RolloutTracker(revisions)
    outcome = await wait_with_timeout(client, project, tracker, show, timeout_s)
    if outcome is not WaitOutcome.CONVERGED:
        blocked = tracker.unconverged_services() or list(revisions)
        text, commands = describe_failure(outcome, f"{project}/{blocked[0]}", timeout_s)
        error = _ERROR_BY_OUTCOME.get(outcome, DeployFailed)(
            "; ".join((text, *list_failure_reasons(tracker, outcome))),
            hint="; ".join(f"`{command}` {purpose}" for command, purpose in commands.items()),
            context={"project": project, "service": blocked[0]},
        )
        releases = describe_releases(project, response.services, tracker.services)
        for line in (*await fetch_log_tails(client, project, blocked), *releases):
            error.add_note(line)
        raise error
    for line in tracker.warning_lines():
        output.warn(line)
