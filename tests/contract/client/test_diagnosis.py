"""The diagnosis as a failed `up` prints it, and as a tenant gets it."""

from __future__ import annotations

import io
from dataclasses import replace

from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode
from dray.cli.base.settings import CliSettings
from dray.cli.workflows.wait.converged import find_exit_code, wait_and_report
from dray.model import AttemptState
from dray.views import ChangeKind, LogLine, LogLines, ServiceChange, Verdict, WaitQuery
from tests.contract.client.rig import cluster, project_of, running, with_nodes
from tests.contract.client.tenants import TASK_NUMBERS, two_tenants
from tests.contract.sync.rig import FENCE, run_in_background
from tests.support.builders import a_service, a_slot, a_task, node_id

CAUSE = "it failed with exit code 1: no such table"


def build_crash(task):
    """Return the report of a container that has failed for good."""
    return replace(running(task), state=AttemptState.FAILED, exit_code=1, reason=CAUSE)


async def test_a_failed_up_prints_the_cause_the_next_commands_and_plain_output():
    """After the lines of the progress, the cause stands once."""
    task, err = a_task(1), io.StringIO()
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 1)
        await client.apply_project(project_of(a_service(replicas=1)))
        await made.assign({1: [task]})
        made.report(build_crash(task))
        made.lead()
        line = LogLine(task.task_id, task.slot, line=b"\x1b[31mgiving up\x1b[0m\n")
        errors = [replace(line, line=b"no such table\n")] * 3  # one from each start
        made.first.relays.scripts[node_id(1)] = [LogLines((*errors, line))]
        context, web = Context(CliSettings(), err, err), ServiceChange("web", ChangeKind.CREATED, 1)
        status = find_exit_code(await wait_and_report(client, context, WaitQuery("shop", (web,))))
    lines = err.getvalue().splitlines()
    assert status is ExitCode.REFUSED
    assert [line for line in lines if not line.startswith("web: ")] == [
        "dray: shop/web has failed and is not restarted",
        f"  Cause:   {CAUSE}",
        "  Next:    dray logs shop/web  # read its output",
        "  Or:      dray restart shop/web  # start it again unchanged",
        "  Or:      dray up  # once the cause is fixed",
        "  Last output:",
        "    no such table",
        "    giving up",
    ]


async def test_a_tenants_verdict_rests_on_its_own_problems_only():
    """Neither another tenant's crash nor a node's fault shows, or turns its verdict."""
    async with two_tenants() as (made, log_in):
        made.report(build_crash(a_task(TASK_NUMBERS["bank"], a_slot(project="bank"))))
        made.lead()
        seen = {}
        async with run_in_background(made.first.alerts.run(FENCE)):
            for user in ("root", "bank-team", "shop-team"):
                async with made.client(made.first, tls=log_in(user)) as client:
                    seen[user] = (await client.list_problems(with_diagnosis=True)).diagnosis
                    assert (await client.get_status(with_diagnosis=True)).diagnosis == seen[user]
    subjects = {user: {item.subject for item in seen[user].problems} for user in seen}
    assert subjects == {"root": {"bank/web", "n1"}, "bank-team": {"bank/web"}, "shop-team": set()}
    assert seen["bank-team"].verdict is Verdict.FAILING
    assert seen["shop-team"].verdict in (Verdict.HEALTHY, Verdict.CHANGING)
    assert "bank" not in repr(seen["shop-team"])
