"""The loader and the API check Swarm's placeholders before a task is placed."""

from __future__ import annotations

import json
from typing import Any, Final

import pytest

from dray.compose import Loaded, LoadRequest, Rejected, load
from dray.errors import InvalidRequest
from dray.scheduler.commands.core.rules.checks import check_project
from tests.support.compose_cases.files import FOLDER, MemoryFiles


def loaded(text: str) -> Loaded | Rejected:
    """Return what the loader makes of a file."""
    request = LoadRequest((f"{FOLDER}/compose.yaml",), environment=(("KEY", "k"),))
    return load(request, MemoryFiles({"compose.yaml": text}))


def a_file(service: dict[str, Any], **top: object) -> str:
    """Return a file with a service."""
    services = {"web": {"image": "web:1", **service}}
    return json.dumps({"name": "shop", "services": services, **top})


MOUNTED: Final = {"volumes": ["data:/data"]}
WITH_CONFIG: Final = {"configs": ["site"], "environment": {"PORT": "80"}}


def _site(content: str) -> dict[str, Any]:
    return {"site": {"content": content, "template_driver": "golang"}}


MISTAKES: Final = {
    "host name": (a_file({"hostname": "{{.Node.Hostnme}}"}), "services.web.hostname"),
    "long host name": (
        a_file({"hostname": "{{.Node.Hostname}}-{{.Task.Name}}-{{.Task.ID}}"}),
        "services.web.hostname",
    ),
    "host name of the last": (
        a_file({
            "hostname": f'{{{{if eq .Task.Slot "30"}}}}{"x" * 70}{{{{end}}}}',
            "deploy": {"replicas": 30},
        }),
        "services.web.hostname",
    ),
    "variable": (a_file({"environment": ["A={{.Task.Slot"]}), "services.web.environment.A"),
    "source": (
        a_file({"volumes": ["/srv/{{.Slot}}:/data"]}),
        "services.web.volumes[0].source",
    ),
    "volume": (a_file(MOUNTED, volumes={"data": {"name": "{{.Task.Slot}}"}}), "volumes.data.name"),
    "option": (
        a_file(MOUNTED, volumes={"data": {"driver_opts": {"type": "nfs", "o": "{{.Addr}}"}}}),
        "volumes.data.driver_opts.o",
    ),
    "config": (
        a_file(WITH_CONFIG, configs=_site('port {{env "PORT"}}\nkey {{secret "key"}}\n')),
        "configs.site",
    ),
}  # fmt: skip


@pytest.mark.parametrize(("text", "path"), MISTAKES.values(), ids=MISTAKES)
def test_an_invalid_placeholder_is_refused_with_its_position(
    text: str, path: str, check_text
) -> None:
    """The loader names file and line, and who speaks the API is refused for the same."""
    result = loaded(text)
    assert isinstance(result, Loaded), result
    (found,) = result.refusals
    assert found.path == path
    assert found.position is not None
    check_text(found)
    with pytest.raises(InvalidRequest) as caught:
        check_project(result.project, {})
    assert found.message in str(caught.value)


def test_valid_swarm_placeholders_are_accepted_unexpanded() -> None:
    """As the file says it: only a node knows what to fill in."""
    text = a_file(
        {
            "hostname": "{{.Node.Hostname}}-{{.Service.Name}}-{{.Task.Slot}}-of-so-many-in-here",
            "environment": {"NODE": "{{.Node.ID}}", "FORMAT": "{{.Title}}"},
            "command": ["--format", "{{.Node.Nothing"],
            "labels": {"rule": "{{ Host }}"},
            "healthcheck": {"test": ["CMD", "x", "{{.State}}"]},
            "logging": {"driver": "json-file", "options": {"tag": "{{.Name}}"}},
            "volumes": ["data:/data", "/srv/{{.Task.Slot}}:/srv"],
            "configs": ["site", "plain"],
            "deploy": {"replicas": 3, "labels": {"tier": "front"}},
        },
        volumes={"data": {"name": "data-{{.Task.Slot}}"}},
        configs={
            **_site('{{if eq .Task.Slot "1"}}first{{end}} {{index .Service.Labels "tier"}}'),
            "plain": {"content": "{{ .Values.x }}"},
        },
    )
    result = loaded(text)
    assert isinstance(result, Loaded), result
    assert not result.refusals
    assert not result.ignored
    check_project(result.project, {})
    (service,) = result.project.services
    container = service.task.container
    assert container.hostname is not None
    assert container.hostname.startswith("{{.Node.Hostname}}-")
    assert [mount.source for mount in container.mounts] == ["data", "/srv/{{.Task.Slot}}"]


def test_per_slot_volumes_allow_one_replica_per_node() -> None:
    """Their volume is called what the file says."""
    placed = {"deploy": {"replicas": 3, "placement": {"max_replicas_per_node": 1}}}
    name = "data-{{.Task.Slot}}"
    result = loaded(a_file(MOUNTED | placed, volumes={"data": {"name": name}}))
    assert isinstance(result, Loaded), result
    assert not result.refusals
    assert [each.name for each in result.project.volumes] == [name]


@pytest.mark.parametrize(
    ("extensions", "expected"),
    [({"schedule": "@daily"}, "data-shop_web"), ({}, "data-{{ .Service.Name }}")],
)
def test_a_service_name_placeholder_in_a_jobs_volume_is_expanded_at_load(
    extensions: dict[str, str], expected: str
) -> None:
    """Each is a service of its own, whose name it would have."""
    volumes = {"data": {"name": "data-{{ .Service.Name }}"}}
    found = loaded(a_file({**MOUNTED, "x-dray": extensions}, volumes=volumes))
    assert isinstance(found, Loaded)
    assert [each.name for each in found.project.volumes] == [expected]
