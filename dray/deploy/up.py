"""Implements `client.up`: a deployment that reports its outcome as a result or an exception."""

from __future__ import annotations

import asyncio
import io
import logging
import re
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Final, TextIO

from dray.contexts.settings import read_process_environment
from dray.deploy.deployment import Deployment
from dray.deploy.result import UpResult
from dray.deploy.waiting import check_result, select_timeout_s, wait_for_result
from dray.errors import ResourceExhausted
from dray.views import ClientStep, WaitGoal, WaitQuery, WaitResponse, WriteKind

if TYPE_CHECKING:
    from dray.client import Client
    from dray.deploy.files import FileSelection
    from dray.deploy.options import DeployOptions
    from dray.views import ApplyProjectResponse


_WARNING_PATTERN: Final = re.compile(r"^(?:dray: )?warning: (.*)", re.MULTILINE)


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
    else:
        query = WaitQuery(project, response.services, response.revision, kind=WriteKind.DEPLOYMENT)
        if wait:
            query = replace(query, timeout_s=select_timeout_s(options.timeout_s))
        else:  # only for its warnings, so it is not retried
            query = replace(query, goal=WaitGoal.STORED, timeout_s=0.0)
        await _wait_for_services(client, output, query)
    return UpResult(project, response.revision, response.services, tuple(output.warnings))


def _check_capacity(project: str, response: ApplyProjectResponse) -> None:
    for pending in response.unplaced:
        if (slot := pending.slots[0]).project == project:
            raise ResourceExhausted(
                f"{project}/{slot.service} would not be placed: {pending.summary}",
                hint=pending.smallest_change,
            )


async def _wait_for_services(client: Client, output: _LoggedOutput, query: WaitQuery) -> None:
    def show(response: WaitResponse) -> None:
        output.err.writelines(f"{line}\n" for line in response.progress_lines)

    result = await wait_for_result(client, query, show)
    for line in (*result.warnings, *result.failed_hooks):
        output.warn(line)
    if query.goal is not WaitGoal.STORED:
        check_result(query.project, result)
