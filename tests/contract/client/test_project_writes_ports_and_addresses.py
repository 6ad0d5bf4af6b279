"""The API stores project writes exactly once and refuses invalid ones, over a real channel."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator, Callable
from dataclasses import replace

import pytest

from dray.client import Write
from dray.errors import (
    AlreadyExists,
    DrayError,
    ErrorCode,
    FailedPrecondition,
    InvalidRequest,
    NotFound,
    ResourceExhausted,
    RevisionConflict,
)
from dray.model import (
    ConfigSpec,
    Dependency,
    FileMount,
    IpamPool,
    NetworkAttachment,
    NetworkSpec,
    ProjectSpec,
    PublishMode,
    SecretSpec,
    ServiceRevision,
    ServiceSpec,
)
from dray.names import RequestId
from dray.scheduler.commands.core.rules.checks import check_project
from dray.scheduler.store.core import keys
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.records import RolloutVerdict
from dray.scheduler.store.interface import Delete, Put, Store
from dray.views import ChangeKind, RolloutState
from tests.contract.client.rig import cluster, project_of, with_nodes
from tests.support.builders import a_container, a_key, a_port, a_service, a_slot, a_task, an_id
from tests.support.fakes.store import CommitFault, MemoryStore

NewStore = Callable[[], Store]
REQUEST = RequestId(an_id(77))


async def test_a_project_is_applied_changed_and_removed(new_store: NewStore) -> None:
    """Services are created, changed, kept or removed, and every change is a numbered revision."""
    async with cluster(new_store=new_store) as made, made.client() as client:
        web, worker = a_service("web", replicas=2), a_service("worker")
        reply = await client.apply_project(project_of(web, worker))
        assert [each.kind for each in reply.services] == [ChangeKind.CREATED] * 2
        again = await client.apply_project(project_of(web, worker))
        assert [each.kind for each in again.services] == [ChangeKind.UNCHANGED] * 2
        assert again.revision == reply.revision

        changed = await client.apply_project(project_of(a_service("web", image="web:2")))
        by_name = {each.service: each for each in changed.services}
        assert by_name["web"].kind is ChangeKind.REPLACED
        assert (by_name["web"].old_revision, by_name["web"].revision) == (1, 2)
        assert ("image", "web:1", "web:2") in {
            (each.path, each.before, each.after) for each in by_name["web"].changes
        }
        assert by_name["worker"].kind is ChangeKind.KEPT

        gone = await client.apply_project(
            project_of(a_service("web", image="web:2")), remove_absent_services=True
        )
        assert {each.service: each.kind for each in gone.services} == {
            "web": ChangeKind.UNCHANGED,
            "worker": ChangeKind.REMOVED,
        }
        listed = await client.list_services("shop")
        assert [each.record.spec.name for each in listed.services] == ["web"]
        await client.remove_project("shop")
        assert (await client.get_project("shop")).project.is_removing  # type: ignore[union-attr]
        with pytest.raises(FailedPrecondition, match="being removed"):
            await client.apply_project(project_of(web))


async def test_a_write_repeated_with_the_same_request_id_is_applied_once(
    new_store: NewStore,
) -> None:
    """The same request id gives the first result, on any scheduler, however often it is sent."""
    async with cluster(2, new_store=new_store) as made:
        spec = project_of(a_service("web"))
        async with made.client(made.schedulers[0]) as one, made.client(made.schedulers[1]) as two:
            first = await one.apply_project(spec, Write(REQUEST, if_revision=0))
            assert not first.is_repeated
            second = await two.apply_project(spec, Write(REQUEST, if_revision=0))
            assert second.is_repeated
            assert (second.revision, second.services) == (first.revision, first.services)
            with pytest.raises(InvalidRequest, match="was used for another"):
                await one.apply_project(project_of(a_service("db")), Write(REQUEST))
            with pytest.raises(AlreadyExists, match="was used for ApplyProject"):
                await one.restart_services("shop", write=Write(REQUEST))
            history = await one.list_revisions("shop", "web")
            assert [each.revision for each in history.revisions] == [1]


@pytest.mark.parametrize("fault", [CommitFault.LOST, CommitFault.UNANSWERED])
async def test_a_write_with_a_lost_response_is_retried_and_applied_once(fault: CommitFault) -> None:
    """Whether a write was applied or not when its answer was lost, it is applied once."""
    async with cluster() as made, made.client() as client:
        await client.get_cluster_info()
        store = made.stores[0]
        assert isinstance(store, MemoryStore)
        store.fail_next_commit(fault)
        await client.apply_project(project_of(a_service("web")))
        history = await client.list_revisions("shop", "web")
        assert [each.revision for each in history.revisions] == [1]


async def test_a_write_that_expects_another_revision_is_refused(new_store: NewStore) -> None:
    """`if_revision` protects against others, and 0 against what exists."""
    async with cluster(new_store=new_store) as made, made.client() as client:
        spec = project_of(a_service("web"))
        first = await client.apply_project(spec, Write(if_revision=0))
        with pytest.raises(RevisionConflict, match="exists already"):
            await client.apply_project(spec, Write(if_revision=0))
        with pytest.raises(RevisionConflict) as caught:
            await client.scale_services("shop", {"web": 3}, Write(if_revision=first.revision - 1))
        assert caught.value.context["revision"] == str(first.revision)
        scaled = await client.scale_services("shop", {"web": 3}, Write(if_revision=first.revision))
        assert scaled.revision > first.revision


async def test_scale_restart_and_revert_each_create_a_revision(new_store: NewStore) -> None:
    """Each is a new revision; a revert brings back the content of an older one."""
    async with cluster(new_store=new_store) as made, made.client() as client:
        await client.apply_project(project_of(a_service("web", replicas=1)))
        (scaled,) = (await client.scale_services("shop", {"web": 3})).services
        assert (scaled.kind, scaled.revision) == (ChangeKind.UPDATED, 2)
        (restarted,) = (await client.restart_services("shop")).services
        assert (restarted.kind, restarted.revision) == (ChangeKind.UPDATED, 3)
        await client.apply_project(project_of(a_service("web", replicas=3, image="web:2")))
        diff = await client.diff_revisions("shop", "web")
        assert (diff.from_revision, diff.to_revision) == (3, 4)
        assert [each.path for each in diff.changes] == ["image"]
        assert all(each.replaces_tasks for each in diff.changes)
        whole = await client.diff_revisions("shop", "web", 1, 4)
        assert "deploy.replicas" in [each.path for each in whole.changes]

        reply = await client.revert_service("shop", "web", 1)
        assert reply.service is not None
        assert (reply.service.revision, reply.service.kind) == (5, ChangeKind.REPLACED)
        (newest, *_) = (await client.list_revisions("shop", "web")).revisions
        assert newest.reverted_from == 1
        assert newest.spec.mode.replicas == 3
        with pytest.raises(NotFound, match="no revision 99"):
            await client.revert_service("shop", "web", 99)
        with pytest.raises(RevisionConflict):
            await client.revert_service("shop", "web", 2, Write(if_revision=4))
        older = await client.get_service("shop", "web", 2)
        assert older.service is not None
        assert older.service.record.spec.mode.replicas == 3


async def test_a_forced_apply_increments_the_force_counter_or_takes_a_higher_one() -> None:
    """Terraform reads it again, and would change a service that has another one forever."""
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 1)
        numbers: list[int] = []
        for asked in (3, 3, 10, 0):
            task = replace(a_service("web").task, force=asked)
            project = project_of(replace(a_service("web"), task=task))
            await client.apply_project(project, force_replace=bool(numbers))
            newest = (await client.get_service("shop", "web")).service
            assert newest is not None
            numbers.append(newest.record.spec.task.force)
        assert numbers == [3, 4, 10, 11]


async def test_dependents_are_restarted_with_what_they_depend_on(new_store: NewStore) -> None:
    """`depends_on: {db: {restart: true}}`, and what depends on that in turn; others stay."""

    def project(image: str) -> ProjectSpec:
        db, web, edge, other = map(a_service, ("db", "web", "edge", "other"))
        return project_of(
            replace(db, task=a_service("db", image=image).task),
            replace(web, depends_on=(Dependency("db", restart=True),)),
            replace(edge, depends_on=(Dependency("web", restart=True),)),
            replace(other, depends_on=(Dependency("db"),)),
        )

    async with cluster(new_store=new_store) as made, made.client() as client:
        await client.apply_project(project("db:1"))
        expected = {
            "db": ChangeKind.REPLACED,
            "web": ChangeKind.REPLACED,
            "edge": ChangeKind.REPLACED,
            "other": ChangeKind.UNCHANGED,
        }
        applied = await client.apply_project(project("db:2"))
        assert {each.service: each.kind for each in applied.services} == expected
        again = await client.apply_project(project("db:2"))
        assert {each.kind for each in again.services} == {ChangeKind.UNCHANGED}
        restarted = await client.restart_services("shop", ["db"])
        assert {each.service for each in restarted.services} == {"db", "web", "edge"}


async def test_each_service_keeps_a_unique_vip_until_it_is_removed(new_store: NewStore) -> None:
    """Each service has one address, keeps it when it changes, and gives it back at its end."""
    async with cluster(new_store=new_store) as made, made.client() as client:
        await client.apply_project(project_of(a_service("web"), a_service("db")))
        before = {
            each.record.spec.name: each.record.vip
            for each in (await client.list_services("shop")).services
        }
        assert len(set(before.values())) == 2
        assert all(address.startswith("10.224.") for address in before.values())
        await client.apply_project(project_of(a_service("web", image="web:2"), a_service("db")))
        after = await client.get_service("shop", "web")
        assert after.service is not None
        assert after.service.record.vip == before["web"]
        await client.remove_project("shop")
        assert made.first.mirror.snapshot.vips == {}


async def test_a_published_port_is_auto_assigned_and_a_taken_one_is_refused(
    new_store: NewStore,
) -> None:
    """An open port is chosen and kept; a port that another service publishes is refused."""
    async with cluster(new_store=new_store) as made, made.client() as client:
        web = a_service("web", ports=(a_port(80),))
        await client.apply_project(project_of(web))
        chosen = (await client.get_service("shop", "web")).service
        assert chosen is not None
        (port,) = chosen.record.spec.ports
        assert 30_000 <= port.published < 32_768
        again = await client.apply_project(project_of(web))
        assert [each.kind for each in again.services] == [ChangeKind.UNCHANGED]
        taken = a_service("api", ports=(a_port(80, port.published),))
        with pytest.raises(AlreadyExists, match=f"{port.published}/tcp") as caught:
            await client.apply_project(project_of(taken, name="other"))
        assert caught.value.context["field"] == "services.api.ports"
        assert caught.value.hint == "publish another port"  # host mode is refused too, see below
        hosted = a_service(
            "api", ports=(replace(a_port(80, port.published), mode=PublishMode.HOST),)
        )
        with pytest.raises(AlreadyExists, match="is published on every node by shop/web"):
            await client.apply_project(project_of(hosted, name="other"))


async def test_a_renamed_config_is_kept_for_rollback_until_the_next_apply(
    new_store: NewStore,
) -> None:
    """A config under a new name replaces the old one only once nothing runs with that."""

    def project(name: str) -> ProjectSpec:
        mount = FileMount(name, "/etc/app")
        base = a_service("web")
        container = replace(base.task.container, configs=(mount,))
        web = replace(base, task=replace(base.task, container=container))
        config = ConfigSpec(name, f"shop_{name}", content=name.encode())
        return replace(project_of(web), configs=(config,))

    async with cluster(new_store=new_store) as made, made.client() as client:
        kept = []
        for name in ("v1", "v2", "v2"):
            await client.apply_project(project(name))
            record = made.first.mirror.snapshot.projects["shop"]
            kept.append([config.key for config in record.spec.configs])
            assert {ref.key for ref in record.contents} == set(kept[-1])
        assert kept == [["v1"], ["v1", "v2"], ["v2"]]


async def test_an_assigned_port_avoids_host_mode_ports(new_store: NewStore) -> None:
    """What is published on single nodes is not given to another service on all of them."""
    async with cluster(new_store=new_store) as made, made.client() as client:
        host = replace(a_port(80, 30_000), mode=PublishMode.HOST)
        await client.apply_project(project_of(a_service("web", ports=(host,)), name="a"))
        await client.apply_project(project_of(a_service("api", ports=(a_port(80),)), name="b"))
        found = (await client.get_service("b", "api")).service
        assert found is not None
        assert found.record.spec.ports[0].published == 30_001


async def test_a_new_service_may_take_the_port_of_one_removed_in_the_same_apply(
    new_store: NewStore,
) -> None:
    """As when it is renamed in the file."""
    async with cluster(new_store=new_store) as made, made.client() as client:
        port = (a_port(80, 8080),)
        await client.apply_project(project_of(a_service("web", ports=port)))
        renamed = project_of(a_service("app", ports=port))
        with pytest.raises(AlreadyExists, match="8080/tcp"):
            await client.apply_project(renamed)
        reply = await client.apply_project(renamed, remove_absent_services=True)
        assert [each.kind for each in reply.services] == [ChangeKind.CREATED, ChangeKind.REMOVED]


async def test_of_two_concurrent_applies_that_publish_the_same_port_one_is_refused(
    new_store: NewStore,
) -> None:
    """Of two that publish one port at once on two schedulers one is refused, and told by whom."""
    async with cluster(2, new_store=new_store) as made:
        one, two = made.schedulers
        async with made.client(one) as first, made.client(two) as second:
            for turn in range(3):
                port = (a_port(80, 8080 + turn),)
                outcomes = await asyncio.gather(
                    first.apply_project(project_of(a_service("a", ports=port), name=f"a{turn}")),
                    second.apply_project(project_of(a_service("b", ports=port), name=f"b{turn}")),
                    return_exceptions=True,
                )
                (refused,) = [each for each in outcomes if isinstance(each, BaseException)]
                assert isinstance(refused, AlreadyExists)
                assert f"port {8080 + turn}/tcp" in str(refused)


async def test_a_partial_apply_keeps_unnamed_services(new_store: NewStore) -> None:
    """What is not named stays with its contents, and runs on; what is in use is not removed."""
    secret, config = SecretSpec("pw", "shop_pw", content=b"hush"), ConfigSpec("c", "shop_c")
    container = replace(a_container(), secrets=(FileMount("pw", "/run/secrets/pw"),))
    web = a_service("web", container=container)
    async with cluster(new_store=new_store) as made, made.client() as client:
        whole = replace(project_of(web, a_service("worker")), secrets=(secret,), configs=(config,))
        await client.apply_project(whole)
        before = [each async for each in _contents(made.writer)]

        part = ProjectSpec("shop", (a_service("api"),), (NetworkSpec("n", "shop_n"),))
        reply = await client.apply_project(part, is_partial=True)
        kinds = {each.service: each.kind for each in reply.services}
        kept = ChangeKind.KEPT
        assert kinds == {"api": ChangeKind.CREATED, "web": kept, "worker": kept}

        newer = replace(web, task=replace(web.task, container=replace(container, user="7")))
        reply = await client.apply_project(ProjectSpec("shop", (newer,)), is_partial=True)
        assert [each.path for each in reply.services[-2].changes] == ["user"]
        spec = (await client.get_project("shop")).spec
        assert spec is not None
        assert [each.key for each in spec.networks] == ["n"]
        assert [each.key for each in spec.configs] == ["c"]
        assert [each.key for each in spec.secrets] == ["pw"]
        assert [each async for each in _contents(made.writer)] == before

        with pytest.raises(FailedPrecondition) as refused:
            await client.apply_project(ProjectSpec("shop"), is_partial=True, removed=["secrets.pw"])
        assert refused.value.context["field"] == "secrets.pw"
        reply = await client.apply_project(
            ProjectSpec("shop"), is_partial=True, removed=["services.worker", "configs.c"]
        )
        removed = {each.service for each in reply.services if each.kind is ChangeKind.REMOVED}
        assert removed == {"worker"}
        spec = (await client.get_project("shop")).spec
        assert spec is not None
        assert not spec.configs


async def _contents(store: Store) -> AsyncIterator[tuple[str, bytes]]:
    """Yield what is stored of configs and secrets."""
    for item in (await store.list(keys.prefix_of(keys.KeyKind.CONTENT, "shop"))).items:
        yield item.key, item.value


async def test_a_changed_config_replaces_only_tasks_that_use_it(new_store: NewStore) -> None:
    """A config's new content replaces its users alone; a secret is never in a reply."""
    mount = FileMount("motd", "/etc/motd")
    key = FileMount("key", "/run/secrets/key")
    web = a_service("web", container=replace(a_container(), configs=(mount,), secrets=(key,)))

    def spec(motd: bytes, secret: bytes = b"hunter2") -> ProjectSpec:
        return ProjectSpec(
            "shop",
            (a_service("db"), web),
            configs=(ConfigSpec("motd", "shop_motd", content=motd),),
            secrets=(SecretSpec("key", "shop_key", content=secret),),
        )

    async with cluster(new_store=new_store) as made, made.client() as client:
        await client.apply_project(spec(b"one"))
        same = await client.apply_project(spec(b"one"))
        assert {each.kind for each in same.services} == {ChangeKind.UNCHANGED}
        for changed in (spec(b"two"), spec(b"two", b"other")):
            reply = await client.apply_project(changed)
            kinds = {each.service: each.kind for each in reply.services}
            assert kinds == {"db": ChangeKind.UNCHANGED, "web": ChangeKind.REPLACED}
            assert "hunter2" not in repr(reply)
        stored = (await made.writer.list(keys.KEY_ROOT)).items
        assert not [item.key for item in stored if b"hunter2" in item.value], "not sealed"
        asked = (await client.get_project("shop")).spec
        assert asked is not None
        assert (asked.secrets[0].content, asked.configs[0].content) == (b"", b"")
        for number in range(4):
            await client.apply_project(spec(f"text {number}".encode()))
        kept = [key for key in made.first.mirror.snapshot.contents if "/config/" in key]
        revisions = (await client.list_revisions("shop", "web")).revisions
        named = {ref.digest for one in revisions for ref in one.files if ref.key == "motd"}
        assert len(kept) == len(named) == 6, "the contents that the kept revisions name"
        await client.apply_project(spec(b"two"))
        other = ProjectSpec(
            "two",
            (web,),
            configs=(ConfigSpec("motd", "shop_motd", external=True),),
            secrets=(SecretSpec("key", "nobody_has_it", external=True),),
        )
        with pytest.raises(NotFound, match="nobody_has_it"):
            await client.apply_project(other)
        found = replace(other, secrets=(SecretSpec("key", "shop_key", external=True),))
        await client.apply_project(found)


async def test_an_external_config_has_the_current_content_of_its_owner() -> None:
    """Neither the owner's previous content, which is kept for a revert, nor another user's copy."""
    used = (ConfigSpec("motd", "shop_motd", external=True),)
    async with cluster() as made, made.client() as client:
        for number in range(8):
            owned = ConfigSpec("motd", "shop_motd", content=b"x" * (number + 1))
            await client.apply_project(ProjectSpec("shop", configs=(owned,)))
            for user in ("a", "z"):
                await client.apply_project(ProjectSpec(user, configs=used))
                (ref,) = made.first.mirror.snapshot.projects[user].contents
                assert ref.size_bytes == number + 1, user


async def test_an_external_config_inherits_its_owners_template_driver(new_store: NewStore) -> None:
    """Whoever uses it gets its placeholders filled in, as in Swarm."""
    made_here = ConfigSpec("motd", "shop_motd", content=b"{{.Task.Slot}}", template_driver="golang")
    used_there = ConfigSpec("motd", "shop_motd", external=True)
    async with cluster(new_store=new_store) as made, made.client() as client:
        await client.apply_project(ProjectSpec("shop", configs=(made_here,)))
        await client.apply_project(ProjectSpec("two", configs=(used_there,)))
        projects = made.first.mirror.snapshot.projects
        assert [ref.template_driver for ref in projects["two"].contents] == ["golang"]


@pytest.mark.parametrize(
    ("spec", "message"),
    [
        (ProjectSpec("Shop"), "project name"),
        (ProjectSpec(""), "is empty"),
        (ProjectSpec("shop", secrets=(SecretSpec("", ""),)), "without a name"),
        (project_of(a_service("web"), a_service("web")), "twice"),
        (project_of(a_service("web.x"), a_service("web-x")), "same DNS name"),
        (project_of(a_service("web", replicas=-1)), "replicas"),
        (
            project_of(
                a_service(
                    "web", container=replace(a_container(), configs=(FileMount("no", "/no"),))
                )
            ),
            "'no' is not among the project's configs",
        ),
    ],
    ids=["name", "empty", "key", "twice", "label", "replicas", "reference"],
)
async def test_a_project_with_an_invalid_name_or_duplicate_service_is_refused(
    new_store: NewStore, spec: ProjectSpec, message: str
) -> None:
    """The refusal names the field, and nothing is stored."""
    async with cluster(new_store=new_store) as made, made.client() as client:
        with pytest.raises(InvalidRequest, match=message):
            await client.apply_project(spec)
        assert (await client.list_projects()).projects == ()


async def test_an_unknown_name_is_refused_with_the_existing_names(new_store: NewStore) -> None:
    """A wrong name says which names there are."""
    async with cluster(new_store=new_store) as made, made.client() as client:
        await client.apply_project(project_of(a_service("web")))
        for call in (
            client.get_project("no"),
            client.remove_project("no"),
            client.list_tasks("no"),
            client.get_service("shop", "no"),
            client.scale_services("shop", {"no": 1}),
            client.revert_service("shop", "no"),
        ):
            with pytest.raises(NotFound) as caught:
                await call
            assert caught.value.hint
        with pytest.raises(NotFound) as caught:
            await client.scale_services("shop", {"no": 1})
        assert caught.value.hint == "it has: web"
        with pytest.raises(DrayError) as refused:
            await client.list_tasks(node="n9")
        assert refused.value.code is ErrorCode.NOT_FOUND


async def test_concurrent_writes_are_serialized(new_store: NewStore) -> None:
    """Many writers on two schedulers: each write is a revision of its own, none is lost."""
    async with cluster(2, new_store=new_store) as made:
        one, two = made.schedulers
        async with made.client(one) as first, made.client(two) as second:
            await first.apply_project(project_of(a_service("web"), a_service("db")))
            await made.write()  # each scheduler has its own watch of etcd
            clients = [first, second] * 4
            replies = await asyncio.gather(
                *(
                    client.scale_services("shop", {"web" if number % 2 else "db": number + 10})
                    for number, client in enumerate(clients)
                )
            )
            numbers = [(each.services[0].service, each.services[0].revision) for each in replies]
            assert sorted(numbers) == [
                (service, revision) for service in ("db", "web") for revision in range(2, 6)
            ]
            assert len({each.revision for each in replies}) == len(replies)


def _static(name: str, address: str, *, image: str = "web:1", replicas: int = 1) -> ServiceSpec:
    made = a_service(name, image=image, replicas=replicas)
    attachments = (NetworkAttachment("n", ipv4_address=address),) if address else ()
    return replace(made, task=replace(made.task, networks=attachments))


def _static_project(*services: ServiceSpec, name: str = "shop") -> ProjectSpec:
    network = NetworkSpec("n", f"{name}_n", ipam_pools=(IpamPool("10.5.0.0/24"),))
    return ProjectSpec(name, services, (network,))


async def test_a_static_address_is_refused_to_other_services_until_it_is_released(
    new_store: NewStore,
) -> None:
    """It is refused to others with its owner's name, and nothing of their project is applied.

    It stays over revisions, moves within the project, and is free once nobody names it.
    """
    async with cluster(new_store=new_store) as made, made.client() as client:

        def owners() -> dict[str, str]:
            vips = made.first.mirror.snapshot.vips
            return {at: key.service for at, key in vips.items() if at.startswith("10.5.")}

        await client.apply_project(_static_project(_static("web", "10.5.0.9")))
        other = _static_project(a_service("api"), _static("db", "10.5.0.9"), name="other")
        with pytest.raises(
            AlreadyExists, match=r"10.5.0.9 of other/db is (still|already) used by shop/web"
        ):
            await client.apply_project(other)
        with pytest.raises(NotFound):
            await client.get_project("other")
        await client.apply_project(_static_project(_static("web", "10.5.0.9", image="web:2")))
        assert owners() == {"10.5.0.9": "web"}
        moved = _static_project(_static("db", "10.5.0.9"), _static("web", "10.5.0.8"))
        await client.apply_project(moved)
        assert owners() == {"10.5.0.9": "db", "10.5.0.8": "web"}
        with pytest.raises(AlreadyExists, match="is already used by shop/db"):
            await client.revert_service("shop", "web")
        await client.apply_project(_static_project(_static("db", ""), _static("web", "10.5.0.8")))
        await client.apply_project(other)
        assert owners() == {"10.5.0.9": "db", "10.5.0.8": "web"}
        assert made.first.mirror.snapshot.vips["10.5.0.9"].project == "other"
        await client.remove_project("shop")
        assert owners() == {"10.5.0.9": "db"}


@pytest.mark.parametrize(
    ("service", "told"),
    [
        (_static("web", "10.9.0.9"), "outside the network's 10.5.0.0/24"),
        (_static("web", "10.5.0.255"), "broadcast address"),
        (_static("web", "fd00::9"), "is an IPv6 address"),
        (_static("web", "10.5.0.9", replicas=2), "a static address cannot be used with 2 replicas"),
    ],
)
async def test_an_invalid_static_address_is_refused(service: ServiceSpec, told: str) -> None:
    """Whoever wrote the request: the message names the field and the reason."""
    async with cluster() as made, made.client() as client:
        with pytest.raises(InvalidRequest, match=told) as caught:
            await client.apply_project(_static_project(service))
        assert "services.web.networks.n.ipv4_address" in str(caught.value)


async def test_a_static_address_cannot_be_in_the_cluster_range_or_scaled() -> None:
    """A file cannot take what dray gives out; who has one address cannot be scaled."""
    async with cluster() as made, made.client() as client:
        network = NetworkSpec("n", "shop_n", ipam_pools=(IpamPool("10.224.0.0/24"),))
        spec = ProjectSpec("shop", (_static("web", "10.224.0.9"),), (network,))
        with pytest.raises(InvalidRequest, match=r"the cluster's own range 10\.224\.0\.0/16"):
            await client.apply_project(spec)
        await client.apply_project(_static_project(_static("web", "10.5.0.9")))
        with pytest.raises(InvalidRequest, match="one address"):
            await client.scale_services("shop", {"web": 2})


async def test_a_static_address_stays_reserved_while_a_rollback_may_need_it(
    new_store: NewStore,
) -> None:
    """A rollout that frees it, or failed and was rolled back, needs it: nobody else gets it.

    Once nothing of the older revision runs or may be put back whoever asks for it has it.
    """
    async with cluster(new_store=new_store) as made, made.client() as client:
        other = _static_project(_static("db", "10.5.0.9"), name="other")
        key, one, two = a_key("web"), ServiceRevision(1), ServiceRevision(2)

        async def stands(state: RolloutState) -> None:
            verdict = RolloutVerdict(key, state, one, two, 5.0)
            await made.write(Put(keys.rollout_key(key), encode(verdict)))

        async def is_refused() -> None:
            with pytest.raises(AlreadyExists, match=r"is still used by shop/web") as caught:
                await client.apply_project(other)
            assert "revision 1 of that service" in str(caught.value.hint)
            assert caught.value.context["field"] == "services.db.networks.n.ipv4_address"

        await with_nodes(made, 1)
        await client.apply_project(_static_project(_static("web", "10.5.0.9")))
        await made.assign({1: [a_task(1, a_slot(1))]})
        await client.apply_project(_static_project(_static("web", "10.5.0.8")))
        await is_refused()  # its task still runs
        await made.assign({1: [a_task(2, a_slot(1), revision=2)]})
        for state in (RolloutState.RUNNING, RolloutState.ROLLING_BACK, RolloutState.ROLLED_BACK):
            await stands(state)
            await is_refused()
        await client.revert_service("shop", "web", 1)
        await client.revert_service("shop", "web", 2)
        vips = made.first.mirror.snapshot.vips
        assert {vips[f"10.5.0.{host}"] for host in (8, 9)} == {key}
        await made.write(Delete(keys.rollout_key(key)))
        await client.apply_project(other)
        assert made.first.mirror.snapshot.vips["10.5.0.9"].project == "other"
        with pytest.raises(AlreadyExists, match="is already used by other/db"):
            await client.revert_service("shop", "web", 1)
        await client.apply_project(_static_project(_static("web", "10.5.0.7")))
        assert made.first.mirror.snapshot.vips["10.5.0.9"].project == "other"
        await client.remove_project("shop")
        held = made.first.mirror.snapshot.vips.items()
        assert {key.project: at for at, key in held if at.startswith("10.5.")} == {
            "other": "10.5.0.9"
        }


async def test_only_one_of_two_racing_projects_gets_a_static_address(new_store: NewStore) -> None:
    """Of two that ask for it on two schedulers one gets it; the other is told whose it is."""
    async with (
        cluster(2, new_store=new_store) as made,
        made.client(made.schedulers[0]) as one,
        made.client(made.schedulers[1]) as two,
    ):
        asked = [_static_project(_static("web", "10.5.0.9"), name=f"p{n}") for n in range(2)]
        replies = await asyncio.gather(
            one.apply_project(asked[0]), two.apply_project(asked[1]), return_exceptions=True
        )
        (refused,) = [each for each in replies if isinstance(each, BaseException)]
        assert isinstance(refused, AlreadyExists)


async def test_concurrent_projects_get_distinct_vips_until_the_range_is_full(
    new_store: NewStore,
) -> None:
    """Services that are created at once on two schedulers get addresses of their own."""
    async with cluster(2, new_store=new_store) as made:
        one, two = made.schedulers
        small = replace(made.first.mirror.snapshot.cluster, vip_range_cidr="10.224.0.0/29")
        await made.write(Put(keys.CLUSTER_KEY, encode(small)))
        async with made.client(one) as first, made.client(two) as second:
            await asyncio.gather(
                *(
                    client.apply_project(project_of(a_service("web"), name=f"p{number}"))
                    for number, client in enumerate([first, second] * 3)
                )
            )
            await made.write()  # each scheduler has its own watch of etcd
            listed = (await first.list_services()).services
            assert len({each.record.vip for each in listed}) == 6
            with pytest.raises(ResourceExhausted, match="6 addresses"):
                await second.apply_project(project_of(a_service("web"), name="more"))


async def test_templates_are_checked_off_the_event_loop(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Each service that mounts one has it filled in: nodes are answered meanwhile."""
    threads = []

    def noting(spec: ProjectSpec) -> None:
        threads.append(threading.current_thread() is threading.main_thread())
        check_project(spec)

    monkeypatch.setattr("dray.scheduler.features.projects.writes.check_project", noting)
    config = ConfigSpec("c", "shop_c", content=b"{{.Service.Name}}", template_driver="golang")
    async with cluster() as made, made.client() as client:
        await client.apply_project(replace(project_of(a_service("web")), configs=(config,)))
    assert threads == [False]
