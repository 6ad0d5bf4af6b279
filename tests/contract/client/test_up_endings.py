"""What `dray up` prints once a plain file runs."""

from __future__ import annotations

import io
from dataclasses import replace

from dray.cli.base.context import Context
from dray.cli.base.settings import CliSettings
from dray.cli.views.changes import ChangesView
from dray.cli.workflows.wait.converged import wait_and_report
from dray.cli.workflows.wait.deployed import print_addresses
from dray.model import PublishedPort, TaskUsage
from dray.views import WaitQuery, WriteKind
from tests.contract.client.rig import cluster, project_of, running, with_nodes
from tests.contract.sync.rig import FENCE, run_in_background
from tests.support.builders import a_service, a_slot, a_task, node_id


async def test_published_ports_are_printed_with_the_address_of_the_containers_node():
    """A database gets no scheme, since no browser opens it."""
    web = a_service(replicas=1, ports=(PublishedPort(80, 8000), PublishedPort(80, 8001)))
    db = a_service("db", replicas=1, ports=(PublishedPort(5432, 5432),))
    project, err = project_of(web, db), io.StringIO()
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 2)
        reply = await client.apply_project(project)
        await made.assign({1: [a_task(2, a_slot(1, "db"))], 2: [a_task(1)]})
        second = made.observed.nodes[node_id(2)]
        moved = replace(second, info=replace(second.info, advertise_address="10.0.0.2"))
        made.observed = replace(made.observed, nodes={**made.observed.nodes, node_id(2): moved})
        made.lead()
        view = ChangesView("shop", reply.revision, reply.services)
        await print_addresses(client, Context(CliSettings(), err, err), view)
    assert err.getvalue().splitlines() == [
        "shop/db: 10.0.0.1:5432",
        "shop/web: http://10.0.0.2:8000",
        "shop/web: http://10.0.0.2:8001",
    ]


async def test_a_published_port_that_is_known_to_be_wrong_gets_a_warning():
    """Its containers run, so the deployment itself is done."""
    task, err = a_task(1), io.StringIO()
    project = project_of(a_service(replicas=1, ports=(PublishedPort(80, 8000),)))
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 1)
        reply = await client.apply_project(project)
        await made.assign({1: [task]})
        made.report(replace(running(task), started_unix_s=1.0))
        for port in (80, 8000):
            usage = TaskUsage(task.task_id, listening_ports=(port,), has_listening_ports=True)
            made.lead(usage={task.task_id: usage})
            async with run_in_background(made.first.alerts.run(FENCE)):
                query = WaitQuery("shop", reply.services, reply.revision, kind=WriteKind.DEPLOYMENT)
                await wait_and_report(client, Context(CliSettings(), err, err), query)
    assert err.getvalue() == (
        "web: done, 1 running\nweb: done, 1 running\n"
        "dray: warning: shop/web does not listen on its port: no container listens on port 80; "
        "the service listens on 8000\n"
    )
