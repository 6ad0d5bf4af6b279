"""A revision names its configs and mounted files, so each task gets those of its own revision."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.errors import FailedPrecondition
from dray.model import (
    ConfigSpec,
    ContentKind,
    FileMount,
    LocalPath,
    LocalPlace,
    ProjectSpec,
    SecretSpec,
)
from dray.scheduler.commands.core.rules import revision_files
from dray.scheduler.nodes.core.assignment_push import build_assignment_push
from dray.scheduler.store.core import keys
from dray.scheduler.store.core.codec import decode_as, encode
from dray.scheduler.store.core.records import ApplyUndo, ContentRecord, RolloutVerdict, ServiceUndo
from dray.scheduler.store.core.revisions import build_store_key
from dray.scheduler.store.interface import Delete, Put
from dray.views import ChangeKind, RolloutState
from tests.contract.client.rig import cluster, project_of, running, with_nodes
from tests.support.builders import a_key, a_service, a_slot, a_task, node_id

BOTH_KINDS = pytest.mark.parametrize("is_private", [False, True], ids=["config", "private"])


def release(*contents, names=("web",), version="1", secret=b"", is_private=False):
    """Return a project whose services mount the files c00, c01 and so on."""
    files = {f"c{number:02}": content for number, content in enumerate(contents)}
    mounts = tuple(FileMount(key, f"/etc/{key}") for key in files)
    password = (FileMount("pw", "/pw"),) if secret else ()
    services = []
    for name in names:
        service = a_service(name, image=f"{name}:{version}")
        container = replace(
            service.task.container,
            configs=() if is_private else mounts,
            secrets=(*(mounts if is_private else ()), *password),
        )
        paths = (LocalPath("/etc", LocalPlace.COPY, "./etc"),)
        task = replace(service.task, container=container)
        services.append(replace(service, task=task, local_paths=paths))
    kind = SecretSpec if is_private else ConfigSpec
    entries = tuple(kind(key, f"shop_{key}", content=data) for key, data in files.items())
    declared = (SecretSpec("pw", "shop_pw", content=secret),) if secret else ()
    return replace(
        project_of(*services),
        configs=() if is_private else entries,
        secrets=(*(entries if is_private else ()), *declared),
    )


async def deploy(made, client, project):
    """Apply a project whose service `web` then serves."""
    await client.apply_project(project)
    revision = newest(made).revision
    task = a_task(revision, a_slot(1), revision=revision)
    await made.assign({1: [task]})
    made.report(running(task))
    made.lead()


async def fail(made, client, project, state=RolloutState.ROLLED_BACK):
    """Apply a project whose update of `web` is then abandoned."""
    before = newest(made).revision
    await client.apply_project(project)
    rollout = RolloutVerdict(a_key("web"), state, before, newest(made).revision)
    await made.write(Put(keys.rollout_key(a_key("web")), encode(rollout)))


def newest(made, name="web"):
    """Return the newest revision of a service."""
    return made.first.mirror.snapshot.services[a_key(name)]


def keeps_tasks(made, revision):
    """Return whether the newest revision of `web` keeps the tasks of an older one."""
    older = made.first.mirror.snapshot.service_revision(a_key("web"), revision)
    return newest(made).spec.keeps_tasks_of(older.spec)


async def read_files(made, revision=None, name="web"):
    """Return the contents that a node fetches for a task of a revision; by default the newest."""
    task = a_task(99, a_slot(1, name), revision=revision or newest(made, name).revision)
    await made.assign({2: [task]})
    push = build_assignment_push(made.first.mirror.snapshot, node_id(2))
    (entry,), (parts,) = push.assignment.specs, push.projects
    assert set(entry.files) <= set(parts.contents), "the leader would refuse to send it"
    items = [(await made.writer.get(build_store_key("shop", ref))).item for ref in entry.files]
    return [made.first.sealer.unseal(decode_as(item, ContentRecord)).content for item in items]


async def forget_files(made, undo):
    """Leave the store as df158fcf would have: no revision names files, and old ones are gone."""
    snapshot = made.first.mirror.snapshot
    records = {keys.service_key(key): record for key, record in snapshot.services.items()}
    records |= {keys.revision_key(*index): record for index, record in snapshot.revisions.items()}
    project = replace(snapshot.projects["shop"], undo=undo, release=0)
    kept = {build_store_key("shop", ref) for ref in (*project.contents, *project.undo.contents)}
    await made.write(
        *(Put(key, encode(replace(record, files=()))) for key, record in records.items()),
        *(Delete(key) for key in snapshot.contents.keys() - kept),
        *(Delete(keys.release_key(*index)) for index in snapshot.releases),
        Put(keys.project_key("shop"), encode(project)),
    )


@BOTH_KINDS
async def test_rolled_back_tasks_keep_their_file_after_other_deployments(is_private):
    """A crash or a failover would otherwise meet the bad file."""
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 2)
        await deploy(made, client, release(b"good", is_private=is_private))
        await fail(made, client, release(b"bad", is_private=is_private))
        for version in "123":
            other = project_of(a_service("other", image=f"other:{version}"))
            await client.apply_project(other, is_partial=True)
        assert await read_files(made, 1) == [b"good"]
        assert await read_files(made, 2) == [b"bad"]


@BOTH_KINDS
async def test_a_restart_after_a_rollback_keeps_the_earlier_file(is_private):
    """The project's last content is the one that has failed."""
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 2)
        await deploy(made, client, release(b"good", is_private=is_private))
        await fail(made, client, release(b"bad", is_private=is_private))
        await client.restart_services("shop", ["web"])
        assert await read_files(made) == [b"good"]
        assert (keeps_tasks(made, 1), keeps_tasks(made, 2)) == (True, False)


async def test_two_services_on_one_node_get_their_own_contents_of_a_shared_config():
    """The next deployment of the other service then updates it."""
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 2)
        await client.apply_project(release(b"old", names=("web", "worker")))
        await client.apply_project(release(b"new"), is_partial=True)
        await made.assign({1: [a_task(1, a_slot(1), revision=2), a_task(2, a_slot(1, "worker"))]})
        push = build_assignment_push(made.first.mirror.snapshot, node_id(1))
        assert len({entry.files for entry in push.assignment.specs}) == 2
        assert len(push.projects[0].contents) == 2
        reply = await client.apply_project(release(b"new", names=("web", "worker")))
    assert [change.kind for change in reply.services] == [ChangeKind.UNCHANGED, ChangeKind.REPLACED]


@BOTH_KINDS
@pytest.mark.parametrize("state", [RolloutState.ROLLED_BACK, RolloutState.PAUSED])
@pytest.mark.parametrize(
    ("secret", "last", "is_kept"),
    [(b"a", b"good", True), (b"a", b"other", False), (b"b", b"good", False)],
)
async def test_restoring_the_files_of_a_failed_update_replaces_no_serving_task(
    secret, last, is_kept, state, is_private
):
    """Unless they lack a secret that came with it, however many files changed beside that."""
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 2)
        await deploy(made, client, release(*[b"good"] * 25, secret=b"a", is_private=is_private))
        bad = release(*[b"bad"] * 25, secret=secret, is_private=is_private)
        await fail(made, client, bad, state)
        fixed = release(*[b"good"] * 24, last, secret=secret, is_private=is_private)
        await client.apply_project(fixed)
        assert (keeps_tasks(made, 1), keeps_tasks(made, 2)) == (is_kept, False)


async def test_a_third_content_never_keeps_the_tasks_of_a_failed_one():
    """Restoring the first content has lowered the counter that replaces tasks."""
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 2)
        await deploy(made, client, release(b"good"))
        await fail(made, client, release(b"bad"))
        await client.apply_project(release(b"good"))
        await client.apply_project(release(b"third"))
        assert not any(keeps_tasks(made, revision) for revision in (1, 2, 3))


@BOTH_KINDS
async def test_a_service_revert_brings_back_a_file_that_alone_has_changed(is_private):
    """The next deployment of the bad file is a change again."""
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 2)
        for version, content in (("1", b"first"), ("2", b"good"), ("2", b"bad")):
            await deploy(made, client, release(content, version=version, is_private=is_private))
        reply = await client.revert_service("shop", "web")
        assert (reply.service.kind, reply.header.warnings) == (ChangeKind.REPLACED, ())
        assert (newest(made).reverted_from, await read_files(made)) == (2, [b"good"])
        await client.revert_service("shop", "web", 1)
        assert await read_files(made) == [b"first"]
        await client.apply_project(release(b"bad", version="1", is_private=is_private))
        assert await read_files(made) == [b"bad"]


async def test_a_service_revert_that_ends_a_rollback_replaces_no_task():
    """They already run with the file that comes back."""
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 2)
        await deploy(made, client, release(b"good"))
        await fail(made, client, release(b"bad"))
        await client.revert_service("shop", "web", 1)
        assert keeps_tasks(made, 1)


@BOTH_KINDS
async def test_a_revert_brings_back_a_file_that_the_project_no_longer_has(is_private):
    """A file may have been deleted from a mounted directory."""
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 2)
        await deploy(made, client, release(b"a", b"b", is_private=is_private))
        for version in "234":
            await deploy(made, client, release(b"a", version=version, is_private=is_private))
        await client.revert_service("shop", "web", 1)
        assert await read_files(made) == [b"a", b"b"]


@BOTH_KINDS
async def test_a_project_revert_brings_back_files_and_keeps_secrets(is_private):
    """A private file is stored as a secret, but belongs to its release."""
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 2)
        await deploy(made, client, release(b"good", secret=b"a", is_private=is_private))
        await deploy(made, client, release(b"bad", secret=b"b", is_private=is_private))
        reply = await client.revert_project("shop")
        assert (await read_files(made), reply.kept_secrets) == ([b"good"], ("pw",))
        assert [ref.key for ref in newest(made).files] == ["c00"]


async def test_a_new_secret_after_a_rollback_keeps_the_earlier_config():
    """Only the secret was asked to change."""
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 2)
        await deploy(made, client, release(b"good", secret=b"a"))
        await fail(made, client, release(b"bad", secret=b"a"))
        await client.set_secret("shop", "pw", b"b")
        assert await read_files(made) == [b"good"]
        assert not keeps_tasks(made, 1)


async def test_no_revert_brings_back_a_private_file_that_secrets_set_has_replaced():
    """The command retires all earlier values."""
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 2)
        await deploy(made, client, release(b"leaked", is_private=True))
        await client.set_secret("shop", "c00", b"new")
        assert await read_files(made, 1) == await read_files(made) == [b"new"]


async def test_contents_are_kept_with_their_revisions_within_a_limit(monkeypatch):
    """A revision is never kept without its files, so the oldest ones go first."""
    monkeypatch.setattr(revision_files, "KEPT_FILES_BYTES_MAX", 450)
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 2)
        for number in range(12):
            await deploy(made, client, release(b"%100d" % number))
        revisions = [r.revision for r in (await client.list_revisions("shop", "web")).revisions]
        assert revisions == [12, 11, 10, 9]
        for revision in revisions:
            assert await read_files(made, revision) == [b"%100d" % (revision - 1)]
        # What a write has released is deleted by the next one.
        assert len(made.first.mirror.snapshot.contents) == len(revisions) + 1


async def test_a_rollback_of_an_earlier_release_keeps_its_file_through_later_deployments():
    """Only the record of the last deployment has that file at first."""
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 2)
        await deploy(made, client, release(b"good"))
        await fail(made, client, release(b"bad"))
        good = made.first.mirror.snapshot.service_revision(a_key("web"), 1).files
        await forget_files(made, ApplyUndo(ProjectSpec("shop"), (ServiceUndo("web", 1),), good))
        assert await read_files(made, 1) == [b"good"]
        for version in "123":
            other = project_of(a_service("other", image=f"other:{version}"))
            await client.apply_project(other, is_partial=True)
        assert await read_files(made, 1) == [b"good"]
        await client.apply_project(release(b"good"))
        assert keeps_tasks(made, 1)


async def test_a_revert_says_if_an_earlier_release_has_not_kept_a_file():
    """It must neither report success without a change, nor skip to an unrelated release."""
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 2)
        for version, content in (("1", b"a"), ("2", b"b"), ("2", b"c")):
            await deploy(made, client, release(content, version=version))
        await client.apply_project(project_of(a_service("other")), is_partial=True)
        await forget_files(made, ApplyUndo(ProjectSpec("shop"), (ServiceUndo("other"),)))
        with pytest.raises(FailedPrecondition, match="not kept the content of c00 in revision 2"):
            await client.revert_service("shop", "web")
        (warning,) = (await client.revert_service("shop", "web", 1)).header.warnings
        assert "not kept the content of c00 in revision 1" in warning
        assert await read_files(made) == [b"c"]


async def test_a_task_whose_file_an_earlier_scheduler_has_deleted_gets_the_projects():
    """That happens only while schedulers of two releases write."""
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 2)
        for content in (b"a", b"b", b"c"):
            await deploy(made, client, release(content))
        (ref,) = made.first.mirror.snapshot.service_revision(a_key("web"), 1).files
        assert ref.kind is ContentKind.CONFIG
        await made.write(Delete(build_store_key("shop", ref)))
        assert await read_files(made, 1) == [b"c"]
