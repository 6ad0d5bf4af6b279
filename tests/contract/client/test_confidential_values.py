"""Values go only to a caller who may deploy their project and asks, and are never lost."""

from __future__ import annotations

import asyncio
from dataclasses import asdict, replace

import pytest

from dray.access.identity import Identity, IdentityKind
from dray.api.v1 import spec_pb2
from dray.api.v1.types_pb2 import RequestHeader
from dray.client import Write
from dray.cluster.confidential import CONFIDENTIAL_FIELDS, hide_confidential
from dray.cluster.docker_sockets import access_of
from dray.convert import from_proto, to_proto
from dray.errors import InvalidRequest
from dray.model import EnvVar, ProjectSpec
from dray.scheduler.access.core.permissions import Caller
from dray.scheduler.api.confidential import hide_values, refuse_hidden_values
from dray.scheduler.application.rpc import AuthorizedCall
from dray.views import Role, User, WatchKind
from tests.contract.client.commands import run_command
from tests.contract.client.rig import cluster
from tests.contract.client.tenants import two_tenants
from tests.unit.dray.compose.loading import load_project

WEB = """
name: shop
services:
  web:
    image: web:1
    environment: {PAYMENTS_SK: hunter, EMPTY: "", UNSET: null}
    entrypoint: [run, hunter]
    command: redis-server --requirepass hunter
    healthcheck: {test: ping hunter}
    labels: {a: hunter}
    annotations: {a: hunter}
    logging: {driver: splunk, options: {splunk-token: hunter}}
    post_start: [{command: [setup, hunter], environment: {A: hunter}}]
    deploy: {labels: {a: hunter}}
"""
OTHERS = """
  worker:
    image: web:1
    volumes: ["data:/data"]
    deploy: {replicas: 1}
    x-dray:
      autoscale:
        min: 1
        max: 2
        prometheus: {url: "http://p/hunter", query: up, target: 1}
        queue: {command: count hunter, target: 1}
volumes:
  data: {driver_opts: {type: cifs, device: //a/b, o: "password=hunter"}}
"""


def load_shop(text=WEB, value="hunter"):
    """Return a project with a value in its confidential fields."""
    return replace(load_project(text.replace("hunter", value)), name="shop")


def filter_spec(spec, caller=None, **header):
    """Return a spec as a caller gets it."""
    message = to_proto(spec, spec_pb2.ProjectSpec)
    hide_values(message, AuthorizedCall(caller or Caller(), "", print, RequestHeader(**header), ""))
    return from_proto(message, ProjectSpec)


def test_messages_and_models_hide_the_same_fields():
    """The scheduler hides them in messages; differences are computed from the model."""
    spec = load_shop(WEB + OTHERS)
    hidden = filter_spec(spec)
    assert hidden == hide_confidential(spec)
    assert "hunter" not in str(to_proto(hidden, spec_pb2.ProjectSpec))
    variables = {item.name: item.value for item in hidden.services[0].task.container.environment}
    assert (variables["PAYMENTS_SK"], variables["EMPTY"]) == ("(hidden)", "")
    for name, fields in CONFIDENTIAL_FIELDS.items():
        descriptor = spec_pb2.DESCRIPTOR.pool.FindMessageTypeByName(f"dray.api.v1.{name}")
        assert set(fields) <= set(descriptor.fields_by_name)


@pytest.mark.parametrize(
    "keys",
    [
        "environment: {A: (hidden)}",
        "command: [run, (hidden)]",
        "healthcheck: {test: (hidden)}",
        "deploy: {labels: {a: (hidden)}}",
        "x-dray: {autoscale: {min: 1, max: 2, queue: {command: (hidden), target: 1}}}",
    ],
)
def test_the_placeholder_is_refused_in_each_kind_of_field(keys):
    """A text that merely contains it is a value."""
    text = f"services: {{web: {{image: web, {keys}}}}}"
    refuse_hidden_values(to_proto(load_project(text.replace("(h", "a(h")), spec_pb2.ProjectSpec))
    with pytest.raises(InvalidRequest):
        refuse_hidden_values(to_proto(load_project(text), spec_pb2.ProjectSpec))


def test_an_earlier_client_counts_as_asking_but_a_program_of_its_own_does_not():
    """It would otherwise be unable to update a service."""
    spec = load_shop()
    assert filter_spec(spec, version="0.0.1") == spec
    assert filter_spec(spec, version="0.1.0", with_values=False) == filter_spec(spec) != spec


@pytest.mark.parametrize("variable", ["PAYMENTS_SK", "VIRTUAL_HOST"])
def test_a_proxy_with_a_read_only_socket_gets_what_it_routes_by(variable):
    """Labels, and the environments that are meant for nginx-proxy."""
    socket = "volumes: ['/var/run/docker.sock:/var/run/docker.sock:ro']"
    proxy = load_project(f"services: {{proxy: {{image: traefik, {socket}}}}}").services[0]
    access = access_of(proxy.task.container)
    caller = Caller(Identity(IdentityKind.USER, "root"), User("root", Role.ADMIN), access)
    spec = load_shop(WEB.replace("PAYMENTS_SK", variable))
    container = filter_spec(spec, caller, with_values=True).services[0].task.container
    assert (container.labels, container.command) == ((("a", "hunter"),), ("(hidden)",))
    values = {item.value for item in container.environment}
    assert ("hunter" in values) is (variable == "VIRTUAL_HOST")


@pytest.mark.parametrize("scheduler", [0, 1], ids=["leader", "follower"])
async def test_values_need_the_right_to_deploy_and_a_request(scheduler):
    """In specs, in lists of several projects, in watches and in differences."""
    users = {
        User("vic", Role.VIEWER): False,
        User("opa", Role.OPERATOR): False,
        User("dan", Role.DEPLOYER, ("bank",)): False,
        User("dora", Role.DEPLOYER, ("shop",)): True,
        User("tom", Role.TENANT, ("shop",)): True,
    }
    async with two_tenants() as (made, log_in):
        async with made.client(tls=log_in("root")) as root:
            for user in users:
                await root.set_user(user)
            for value in ("hunter1", "hunter2"):
                await root.apply_project(load_shop(value=value))
        for user, may_deploy in users.items():
            async with made.client(made.schedulers[scheduler], tls=log_in(user.name)) as client:
                for client.with_values in (False, True):
                    watch = client.watch([WatchKind.SERVICE])
                    responses = (
                        await client.get_project("shop"),
                        await client.list_services(),
                        await client.list_revisions("shop", "web"),
                        await client.diff_revisions("shop", "web"),
                        await anext(watch),
                    )
                    await watch.aclose()
                    shown = {"hunter" in str(asdict(response)) for response in responses}
                    assert shown == {may_deploy and client.with_values}, user.name


async def test_a_spec_that_was_read_without_values_cannot_be_written_back():
    """Neither at once nor in parts. With its values, it changes nothing."""
    async with cluster() as made, made.client() as client:
        await client.apply_project(load_shop())
        client.with_values = True
        whole = (await client.get_project("shop")).spec
        client.with_values = False
        hidden, before = (await client.get_project("shop")).spec, await made.writer.list("/")
        large = load_shop(value="x" * 20_000).services[0]
        others = tuple(replace(large, name=f"large{number}") for number in range(25))
        for spec in (hidden, replace(hidden, services=(*others, *hidden.services))):
            with pytest.raises(InvalidRequest, match="in place of a value"):
                await client.apply_project(spec)
        assert await made.writer.list("/") == before
        plan = await client.apply_project(whole, Write(dry_run=True))
        assert [change.changes for change in plan.services] == [()]


@pytest.mark.parametrize("chosen", ["table", "json"])
async def test_diff_prints_values_only_with_show_values(chosen):
    """Whatever the variable's name."""
    async with cluster() as made, made.client() as client:
        for value in ("hunter1", "hunter2"):
            await client.apply_project(load_shop(value=value))
        for flags in ((), ("--show-values",)):
            _, out, _ = await run_command(made, "diff", "shop/web", "--format", chosen, *flags)
            assert "environment.PAYMENTS_SK" in out
            assert ("hunter" in out) is bool(flags)


async def test_a_run_from_files_has_its_values(tmp_path, monkeypatch):
    """The scheduler returns the spec that the client then sends to run."""
    specs = []

    async def record_run(_client, _context, run, *_, **__):
        specs.append(run.spec)
        return 0

    monkeypatch.setattr("dray.cli.workflows.run.session.execute_run", record_run)
    file = tmp_path / "compose.yaml"
    await asyncio.to_thread(file.write_text, WEB)
    async with cluster() as made:
        status, out, err = await run_command(made, "run", "-f", str(file), "-d", "web")
    assert (status, "hunter" in out + err) == (0, False)
    assert EnvVar("PAYMENTS_SK", "hunter") in specs[0].task.container.environment


async def test_a_compose_file_may_have_the_placeholder_as_a_value(tmp_path):
    """It was not read from the cluster, so nothing is lost."""
    file = tmp_path / "compose.yaml"
    await asyncio.to_thread(file.write_text, WEB.replace("hunter", "(hidden)", 1))
    async with cluster() as made, made.client() as client:
        status, _, err = await run_command(made, "up", "-f", str(file), "-d")
        assert status == 0, err
        client.with_values = True
        (web,) = (await client.get_project("shop")).spec.services
    assert EnvVar("PAYMENTS_SK", "(hidden)") in web.task.container.environment
