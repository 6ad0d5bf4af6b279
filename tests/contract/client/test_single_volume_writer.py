"""Every write passes the rules that keep a second writer off a volume."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.errors import FailedPrecondition
from dray.views import RunOptions
from tests.contract.client.rig import cluster, with_nodes

DB = '{image: postgres, pull_policy: never, volumes: ["data:/var/lib/postgresql/data"]}'
APP = '{image: app, pull_policy: never, volumes: ["data:/data"]}'


def build_files(**services):
    """Return the files of a project with these services."""
    lines = "".join(f"  {name}: {text}\n" for name, text in services.items())
    return {"compose.yaml": f"name: shop\nvolumes: {{data: }}\nservices:\n{lines}"}


async def test_a_write_that_starts_a_second_database_server_on_a_volume_is_refused():
    """Clients run beside the server, and a stopped server may be replaced."""
    async with cluster(1) as made, made.client(made.first) as client:
        await with_nodes(made, 1)
        await client.apply_compose(build_files(db=DB))
        spec = (await client.get_project("shop")).spec
        renamed = replace(spec, services=(replace(spec.services[0], name="postgres"),))
        for write in (
            lambda: client.apply_compose(build_files(postgres=DB)),
            lambda: client.apply_project(renamed, is_partial=True),
            lambda: client.scale_services("shop", {"db": 2}),
            lambda: client.run_service("shop", "db"),
        ):
            with pytest.raises(FailedPrecondition, match="database server"):
                await write()
        await client.run_service("shop", "db", RunOptions(command=("psql", "-U", "postgres")))
        await client.scale_services("shop", {"db": 0})
        await client.apply_compose(build_files(postgres=DB))
        with pytest.raises(FailedPrecondition, match="shop/db and shop/postgres"):
            await client.scale_services("shop", {"db": 1})


@pytest.mark.slow
async def test_sharing_a_volume_with_an_orphan_is_refused_but_not_with_an_inactive_profile():
    """One in an inactive profile still shares its volume on purpose."""
    async with cluster(1) as made, made.client(made.first) as client:
        await with_nodes(made, 1)
        await client.apply_compose(build_files(old=APP))
        with pytest.raises(FailedPrecondition, match="--remove-orphans"):
            await client.apply_compose(build_files(new=APP))
        inactive = APP.replace("{", "{profiles: [tools], ")
        await client.apply_compose(build_files(old=inactive, new=APP))
        await client.apply_compose(build_files(newer=APP), remove_absent_services=True)
