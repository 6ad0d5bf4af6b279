"""Callers of the socket act as the user who serves it."""

from __future__ import annotations

import json
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path

import pytest

from dray.access.authority import CertificateAuthority
from dray.cli.base.settings import CliSettings
from dray.client import Client
from dray.clock import SystemClock
from dray.errors import NotFound
from dray.model import ConfigSpec, ProjectSpec, SecretSpec
from dray.views import Role, User
from tests.contract.client.rig import cluster, project_of
from tests.contract.docker_api.callers import logged_in
from tests.contract.docker_api.docker_cli import run_docker
from tests.contract.docker_api.in_process_server import serving
from tests.support.builders import a_service
from tests.support.fakes.recording_engine import EngineDouble


@asynccontextmanager
async def cluster_with(
    user: User, project: ProjectSpec, folder: Path
) -> AsyncIterator[tuple[Client, CliSettings]]:
    """Give an admin's client of a cluster with a user and a project, and the user's settings."""
    authority = CertificateAuthority.new(SystemClock().unix_s())
    async with cluster(authority=authority) as made:
        made.lead()
        _, tls = await logged_in(made, authority, User("root", Role.ADMIN), folder / "root")
        async with made.client(tls=tls) as client:
            await client.set_user(user)
            await client.apply_project(project)
            theirs, _ = await logged_in(made, authority, user, folder / "theirs")
            yield client, theirs


@pytest.mark.parametrize(
    "user", [User("ann", Role.ADMIN), User("eve", Role.VIEWER)], ids=["admin", "viewer"]
)
async def test_the_socket_enforces_roles_and_records_the_user(
    listener: socket.socket, engine: EngineDouble, tmp_path: Path, user: User
) -> None:
    """A viewer's socket shows everything and changes nothing."""
    async with (
        cluster_with(user, project_of(a_service("web")), tmp_path) as (client, theirs),
        serving(listener, engine, settings=theirs) as path,
    ):
        code, out, _ = await run_docker(path, tmp_path, "service", "ls", "-q")
        assert (code, len(out.split())) == (0, 1)
        words = ("service", "scale", "-d", "shop_web=2")
        code, _, err = await run_docker(path, tmp_path, *words)
        (service,) = (await client.list_services()).services
        if user.role is Role.ADMIN:
            assert (code, service.record.by) == (0, "ann")
        else:
            assert (code, service.record.revision) == (1, 1)
            assert "eve" in err


@pytest.mark.parametrize(
    ("user", "data"),
    [
        (User("dan", Role.DEPLOYER, ("shop",)), "d2VsY29tZQ=="),
        (User("joe", Role.DEPLOYER, ("blog",)), None),
        (User("eve", Role.VIEWER), None),
    ],
    ids=["deployer", "of another project", "viewer"],
)
async def test_config_data_is_visible_only_to_its_projects_deployers(
    listener: socket.socket, engine: EngineDouble, tmp_path: Path, user: User, data: str | None
) -> None:
    """Terraform replaces a config whose data it cannot read. No secret is a config."""
    project = replace(
        project_of(a_service("web")),
        configs=(ConfigSpec("page", "shop_page", content=b"welcome"),),
        secrets=(SecretSpec("key", "shop_key", content=b"sesame"),),
    )
    async with (
        cluster_with(user, project, tmp_path) as (client, theirs),
        serving(listener, engine, settings=theirs) as path,
    ):
        with pytest.raises(NotFound, match="no config 'key'"):
            await client.get_config("shop", "key")
        code, out, _ = await run_docker(path, tmp_path, "config", "inspect", "shop_page")
        assert (code, json.loads(out)[0]["Spec"].get("Data")) == (0, data)
