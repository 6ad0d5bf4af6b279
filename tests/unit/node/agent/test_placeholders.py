"""A node fills in the placeholders of its tasks, in containers, volumes and files."""

from __future__ import annotations

import asyncio
import hashlib
import os
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest

from dray.clock import ManualClock
from dray.model import (
    AttemptState,
    ContentKind,
    ContentRef,
    EnvVar,
    FileMount,
    Mount,
    MountKind,
    ProjectParts,
    TaskSpecEntry,
    VolumeSpec,
)
from dray.node.agent.core.container_request import (
    AttemptSpec,
    ContentFileRequest,
    build_placeholder_values,
    expand_placeholders,
)
from dray.node.agent.tasks.contents import Content, ContentFileStore, TemplateRenderer
from dray.node.runtime.core.volumes import VolumePlan, plan_volumes
from dray.node.runtime.interface import Refused
from dray.templates.swarm import expand_file_content
from tests.support.clusters.node_agent import (
    CLUSTER,
    IMAGE,
    NODE,
    Contents,
    Rig,
    a_task,
    an_entry,
    task_id,
)
from tests.support.fakes.engine import FakeEngine
from tests.support.fakes.runtime import FakeRuntime


def filled(
    entry: TaskSpecEntry, *volumes: VolumeSpec, creatable: tuple[str, ...] = ()
) -> AttemptSpec:
    """Return an attempt of slot 3 with its placeholders filled in."""
    parts = ProjectParts("shop", volumes=volumes, creatable_volumes=creatable)
    work = AttemptSpec(CLUSTER, "n1", a_task(3), entry, parts, 1, NODE)
    found = expand_placeholders(work, build_placeholder_values(work, "linux/arm64"))
    assert isinstance(found, AttemptSpec), found
    return found


def test_placeholders_expand_to_node_task_and_service_values() -> None:
    """Its name and id, its processor as Swarm names it, the task, the service's labels."""
    text = (
        "{{.Node.Hostname}} {{.Node.ID}} {{.Node.Platform.Architecture}} {{.Task.ID}} "
        "{{.Task.Slot}} {{index .Service.Labels `a`}}"
    )
    entry = an_entry(environment=(EnvVar("A", text),), placeholders=True, labels=(("a", "b"),))
    (variable,) = filled(entry).spec_entry.template.container.environment
    assert variable.value == f"n1 {NODE} aarch64 {task_id(3)} 3 b"
    (variable,) = filled(replace(entry, is_global=True)).spec_entry.template.container.environment
    assert variable.value == f"n1 {NODE} aarch64 {task_id(3)} {NODE} b"


@pytest.mark.parametrize(
    ("creatable", "is_made"),
    [("data-{{.Task.Slot}}", True), ("data-3", True), ("data-2", False)],
)
def test_a_templated_volume_name_is_expanded_and_created_only_if_allowed(
    creatable: str, is_made: bool
) -> None:
    """If the leader lists it as it is in the file, or that very one."""
    entry = an_entry(mounts=(Mount(MountKind.VOLUME, "data", "/data"),), placeholders=True)
    data = VolumeSpec("data", "data-{{.Task.Slot}}")
    other = VolumeSpec("other", "{{.Nonsense}}")  # of another service
    work = filled(entry, data, other, creatable=(creatable,))
    plan = plan_volumes(work.spec_entry.template.container.mounts, work.project_parts, CLUSTER)
    assert isinstance(plan, VolumePlan), plan
    assert [mount.source for mount in plan.mounts] == ["data-3"]
    assert [each.name for each in plan.to_create] == (["data-3"] if is_made else [])
    assert plan.required_names == (() if is_made else ("data-3",))


def test_a_spec_without_the_placeholders_flag_is_not_expanded() -> None:
    """What a cluster has stored before placeholders were filled in has no mark."""
    entry = an_entry(hostname="{{.Task.Slot}}", environment=(EnvVar("A", "{{.Foo}}"),))
    assert filled(entry).spec_entry is entry


@pytest.fixture
def rig(tmp_path: Path) -> Rig:
    """Return a machine."""
    engine = FakeEngine(ManualClock().unix_s, images=[IMAGE])
    return Rig(tmp_path / "node", lambda: FakeRuntime(engine))


async def test_a_task_whose_host_name_is_too_long_is_rejected(rig: Rig) -> None:
    """The node's name makes it so; the reason says how long it is."""
    async with rig.daemon():
        hostname = "{{.Task.Name}}-{{.Task.ID}}-{{.Node.Hostname}}"
        entry = an_entry(hostname=hostname, placeholders=True)
        assert await rig.assign(a_task(1), entries=(entry,)) is None
        report = await rig.reached(AttemptState.REJECTED)
    assert "has 67 bytes; the limit is 64" in report.reason


# ---- configs and secrets -------------------------------------------------------------------------


def a_content(leader: Contents, kind: ContentKind, key: str, content: bytes) -> ContentFileRequest:
    """Store a config or secret with the leader, and return how a task mounts it."""
    salt = b"" if kind is ContentKind.CONFIG else b"salt"
    leader.contents[key] = Content(content, salt)
    digest = hashlib.sha256(salt + content).digest()
    driver = "golang" if b"{{" in content else ""
    ref = ContentRef(kind, key, f"shop_{key}", digest, len(content), driver)
    return ContentFileRequest(ref, FileMount(key, f"/{key}", str(os.getuid()), str(os.getgid())))


def a_fill(*requests: ContentFileRequest) -> TemplateRenderer:
    """Return what fills in the contents of a task that mounts these."""
    mounts = {
        kind: tuple(each.mount for each in requests if each.content.kind is kind)
        for kind in ContentKind
    }
    entry = an_entry(configs=mounts[ContentKind.CONFIG], secrets=mounts[ContentKind.SECRET])
    work = filled(entry)
    return partial(
        expand_file_content, build_placeholder_values(work, "linux/amd64"), entry.template.container
    )


async def test_configs_are_expanded_and_kept_in_memory_if_they_embed_a_secret(
    tmp_path: Path,
) -> None:
    """A config that has a secret in it is kept in memory, as secrets are."""
    leader = Contents()
    files = ContentFileStore(leader, tmp_path, tmp_path / "run")
    key = a_content(leader, ContentKind.SECRET, "key", b"s3cret")
    requests = (
        a_content(leader, ContentKind.CONFIG, "open", b"slot {{.Task.Slot}}"),
        a_content(leader, ContentKind.CONFIG, "closed", b'key {{secret "key"}}'),
        a_content(leader, ContentKind.CONFIG, "plain", b"plain"),
        key,
    )
    for _ in range(2):
        made = await files.write_task_files(task_id(3), "shop", requests, a_fill(*requests))
        assert not isinstance(made, Refused), made
        found = [Path(path) for path, _ in made]
        texts = [await asyncio.to_thread(path.read_text) for path in found]
        assert texts == ["slot 3", "key s3cret", "plain", "s3cret"]
        is_in_memory = [path.is_relative_to(tmp_path / "run") for path in found]
        assert is_in_memory == [False, True, False, True]
        leader.contents.clear()  # a restart on the spot needs no leader


@pytest.mark.parametrize(
    ("template", "is_told"), [(b'{{config "key"}}', True), (b'{{config (secret "key")}}', False)]
)
async def test_a_config_template_error_is_refused_without_leaking_secrets(
    tmp_path: Path, template: bytes, is_told: bool
) -> None:
    """With the config's name, and the cause unless a secret may be in it."""
    leader = Contents()
    files = ContentFileStore(leader, tmp_path, tmp_path / "run")
    requests = (
        a_content(leader, ContentKind.CONFIG, "site", template),
        a_content(leader, ContentKind.SECRET, "key", b"s3cret"),
    )
    made = await files.write_task_files(task_id(3), "shop", requests, a_fill(*requests))
    assert isinstance(made, Refused)
    assert "config site" in made.message
    assert ("'key'" in made.message) is is_told
    assert "s3cret" not in made.message
