"""Builds the versions of a project that the tests of releases deploy."""

from __future__ import annotations

from dataclasses import replace

from dray.model import ConfigSpec, FileMount, SecretSpec
from tests.contract.client.rig import project_of
from tests.support.builders import a_service


def release(version, *others, config=b"", secret=b"", **changes):
    """Return a project with `web` and other services of one version."""
    web = replace(a_service("web", image=f"web:{version}"), **changes)
    container = replace(
        web.task.container,
        configs=(FileMount("conf", "/conf"),) if config else (),
        secrets=(FileMount("pw", "/pw"),) if secret else (),
    )
    web = replace(web, task=replace(web.task, container=container))
    return replace(
        project_of(web, *(a_service(name, image=f"{name}:{version}") for name in others)),
        configs=(ConfigSpec("conf", "shop_conf", content=config),) if config else (),
        secrets=(SecretSpec("pw", "shop_pw", content=secret),) if secret else (),
    )


def images(made) -> set[str]:
    """Return the images that services ask for."""
    records = made.first.mirror.snapshot.services.values()
    return {record.spec.task.container.image.reference for record in records}
