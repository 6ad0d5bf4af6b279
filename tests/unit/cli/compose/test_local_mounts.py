"""A bind mount of a local path is copied to the cluster, kept as it is, or refused."""

from __future__ import annotations

import dataclasses
import os
from pathlib import Path

import pytest

from dray.cluster.notices import format_notices
from dray.compose import Loaded
from dray.compose.mounts.local_mounts import (
    COPIED_DIRECTORY_FILES_MAX,
    LocalFile,
    LocalMountSources,
    MountSource,
    MountSourceKind,
    replace_mounts_with_copies,
)
from dray.compose.mounts.mount_plan import ClusterFacts, MountPlan, plan_mounts
from dray.deploy.local_files import build_cluster_facts, read_mount_source
from dray.model import ContainerSpec, Mount, MountKind, ProjectSpec
from tests.support.builders import an_info
from tests.unit.cli.compose.local_projects import loaded, write
from tests.unit.cli.views.builders import a_node_view

REMOTE = ClusterFacts()
ON_HOST1 = "deploy: {placement: {constraints: [node.hostname == Host1]}}"


def planned(
    found: Loaded, cluster: ClusterFacts = REMOTE, **options: object
) -> tuple[MountPlan, ProjectSpec]:
    """Return the plan of a project, and the project that `dray up` applies."""
    files = LocalMountSources(
        os.path.dirname(found.used_files[0]), read_mount_source, found.local_sources
    )
    plan = plan_mounts(found.project, found.config, files, cluster, **options)
    return plan, replace_mounts_with_copies(found.project, files, plan.copied_mounts)


def web_of(folder: Path, *volumes: str, others: str = "[]") -> ContainerSpec:
    """Return the container of `web` with what is copied."""
    return planned(loaded(folder, *volumes, others=others))[1].services[0].task.container


def refusal(folder: Path, *volumes: str, others: str = "[]") -> str:
    """Return the first refusal of a new project; empty: there is none."""
    refusals = planned(loaded(folder, *volumes, others=others))[0].refusals
    return refusals[0].message if refusals else ""


def test_bind_mounted_project_files_become_configs_or_secrets_by_file_mode(tmp_path: Path) -> None:
    """They keep who may read them; what is not in the project's folder is a node's own."""
    for name, mode in {"nginx.conf": 0o644, "start.sh": 0o755, "tls.key": 0o600}.items():
        (tmp_path / name).write_text(name)
        (tmp_path / name).chmod(mode)
    volumes = ("/srv/x:/x:ro", "./nginx.conf:/nginx.conf:ro", "./start.sh:/start.sh", "./new:/new")
    found = loaded(tmp_path, *volumes, "./tls.key:/tls.key:ro")
    plan, project = planned(found)
    container = project.services[0].task.container
    assert [mount.target for mount in container.mounts] == ["/x", "/new"]
    assert [(each.target, each.mode) for each in container.configs] == [
        ("/nginx.conf", 0o444),
        ("/start.sh", 0o555),
    ]
    (key,), (secret,) = container.secrets, project.secrets
    assert (key.target, key.source, key.mode, secret.content) == (
        ("/tls.key", secret.key, 0o400, b"tls.key")
    )
    contents = {config.key: config.content for config in project.configs}
    assert [contents[each.source] for each in container.configs] == [b"nginx.conf", b"start.sh"]
    assert format_notices(plan.notices) == [
        "note: copied, so an edit needs another `dray up`: nginx.conf, tls.key",
        "note: copied to the containers, read-only: start.sh",
        "warning: kept on the service's node, and created empty unless a node has it: new",
    ]
    assert not plan.refusals
    assert planned(found, ClusterFacts(project))[1] == project


@pytest.mark.parametrize(
    "content", [b"\x1f\x8b\x08\0", b"PK\3\4" + bytes(30), b"\xe9"], ids=["dump", "jar", "latin"]
)
@pytest.mark.parametrize("mode", [0o644, 0o600])
def test_a_non_data_file_is_copied_as_a_config_or_secret(
    tmp_path: Path, content: bytes, mode: int
) -> None:
    """Whatever it holds, and with the umask of careful people, too."""
    file = tmp_path / "file"
    file.write_bytes(content)
    file.chmod(mode)
    container = web_of(tmp_path, "./file:/file")
    assert not container.mounts
    assert len(container.configs if mode == 0o644 else container.secrets) == 1


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("data", b""),
        ("data", b"SQLite format 3\0"),
        ("data", bytes(16) + b"\xed\xda\x0c\xed"),
        ("acme.json", b"{}"),
    ],
    ids=["empty", "sqlite", "bolt", "traefik"],
)
def test_a_data_file_mount_is_refused_unless_read_only(
    tmp_path: Path, name: str, content: bytes
) -> None:
    """Unless it is mounted read-only; it is refused at its line."""
    data = tmp_path / name
    data.write_bytes(content)
    assert not web_of(tmp_path, f"./{name}:/data:ro").mounts
    found = loaded(tmp_path, f"./{name}:/data")
    plan, project = planned(found)
    assert project == found.project
    (problem,) = plan.refusals
    assert str(problem).startswith(
        f"{tmp_path}/compose.yaml:6:9: services.web.volumes[0]: {name} is a data file"
    )


def test_an_uncopyable_mount_is_refused_with_its_cause(tmp_path: Path) -> None:
    """Docker would create an empty directory in its place."""
    write(tmp_path / "large", "x" * 500_001)
    (tmp_path / "dangling").symlink_to("nowhere")
    (tmp_path / "loop").symlink_to("loop")
    os.mkfifo(tmp_path / "pipe")
    for volume, cause in {
        "./large:/x:ro": "large is larger than 500 kB",
        "./large:/x": "large is larger than 500 kB",
        "./dangling:/x": "dangling is a link to nowhere",
        "./loop:/x:ro": "loop cannot be read",
        "./pipe:/x": "pipe is a socket, a pipe or a device",
        "./absent:/x:ro": "absent does not exist",
        "./app.conf:/etc/app.conf:ro": "app.conf does not exist",
    }.items():
        assert refusal(tmp_path, volume).startswith(cause)


def test_a_read_only_directory_is_copied_file_by_file(tmp_path: Path) -> None:
    """Its files are where they were, alone, and what is mounted over them stays there."""
    for name in ("conf.d/a.conf", "conf.d/more/b.conf", "conf.d/c.conf", "c.conf", "conf.d/x/x"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(name)
    over = ("./c.conf:/etc/conf.d/c.conf", "/srv/x:/etc/conf.d/x", "/srv/etc:/etc")
    container = web_of(
        tmp_path, "./conf.d:/etc/conf.d:ro", *over, others="['./conf.d/a.conf:/a.conf']"
    )
    mount = container.mounts[0]
    assert (mount.kind, mount.target, mount.read_only) == (MountKind.TMPFS, "/etc/conf.d", True)
    assert [each.target for each in container.configs] == [
        "/etc/conf.d/a.conf",
        "/etc/conf.d/more/b.conf",
        "/etc/conf.d/c.conf",
    ]


@pytest.mark.parametrize(
    ("volume", "others"),
    [
        ("./certs:/certs", "[]"),
        ("./certs:/certs:ro", "['./certs:/out']"),
        ("./certs:/certs:ro", "['./certs/live:/out']"),
        ("./certs:/certs:ro", "['.:/out']"),
    ],
    ids=["itself", "another service", "a part", "more"],
)
def test_a_writable_directory_is_refused(tmp_path: Path, volume: str, others: str) -> None:
    """A copy would never show what is written."""
    (tmp_path / "certs" / "live").mkdir(parents=True)
    (tmp_path / "certs" / "a.pem").write_text("a")
    (mount,) = web_of(tmp_path, volume, others=others).mounts
    assert mount.kind is MountKind.BIND
    assert "not copied" in refusal(tmp_path, volume, others=others)


def test_an_oversized_directory_or_one_with_an_escaping_symlink_is_refused(tmp_path: Path) -> None:
    """Too many files, too large ones, too much in all, or links, which may lead anywhere."""
    folder = tmp_path / "site"
    folder.mkdir()

    def stays() -> bool:
        (mount,) = web_of(tmp_path, "./site:/site:ro").mounts
        assert bool(refusal(tmp_path, "./site:/site:ro")) is (mount.kind is MountKind.BIND)
        return mount.kind is MountKind.BIND

    for number in range(COPIED_DIRECTORY_FILES_MAX):
        (folder / str(number)).write_text("x")
    assert not stays()
    (folder / "more").write_text("x")
    assert stays()
    (folder / "more").unlink()
    (folder / "0").write_bytes(bytes(500_001))
    assert stays()
    for number in range(3):
        (folder / str(number)).write_bytes(bytes(400_000))
    assert stays()
    for number in range(3):
        (folder / str(number)).unlink()
    assert not stays()
    (folder / "inner").symlink_to("3")
    assert not stays()
    (folder / "link").symlink_to("/etc/hostname")
    assert stays()


def test_a_path_mounted_twice_gets_one_refusal_and_unselected_services_get_none(
    tmp_path: Path,
) -> None:
    """With the first of its mounts."""
    write(tmp_path / "one" / "a")
    write(tmp_path / "two" / "a")
    found = loaded(tmp_path, "./one:/one", "./two:/two", "./one:/again")
    one, two = planned(found)[0].refusals
    assert (one.path, two.path) == ("services.web.volumes[0]", "services.web.volumes[1]")
    assert "`:ro`" in one.hint
    assert not planned(found, services=frozenset({"zoo"}))[0].refusals


@pytest.mark.parametrize("source", ["../home/a.conf", "~/a.conf", "${HOME}/a.conf", "./link"])
def test_a_relative_file_outside_the_project_is_copied(tmp_path: Path, source: str) -> None:
    """However the file spells a path of this machine; an absolute path is the node's."""
    write(tmp_path / "home" / "a.conf", "port=1")
    write(tmp_path / "srv")
    found = loaded(tmp_path / "deploy", f"{source}:/a.conf:ro", f"{tmp_path}/srv:/srv:ro")
    (tmp_path / "deploy" / "link").symlink_to("../home/a.conf")
    plan, project = planned(found)
    assert plan.copied_mounts == {("web", "/a.conf")}
    assert [config.content for config in project.configs] == [b"port=1"]


def test_each_suggested_fix_for_a_writable_directory_works(tmp_path: Path) -> None:
    """Each one that the refusal names works; without content it needs none."""
    write(tmp_path / "conf" / ".gitkeep", "")
    assert not refusal(tmp_path, "./conf:/conf")
    write(tmp_path / "conf" / "a")
    host1, host2 = (
        ClusterFacts(local_node_identifiers=("host1",)),
        ClusterFacts(local_node_identifiers=("host2",)),
    )
    (problem,) = planned(loaded(tmp_path, "./conf:/conf"), host1)[0].refusals
    assert "node.hostname == host1" in problem.hint
    pinned = loaded(tmp_path, "./conf:/conf", more=ON_HOST1)
    assert planned(pinned, host1)[0] == MountPlan()
    assert planned(pinned, host2)[0].refusals
    assert planned(pinned, dataclasses.replace(host2, has_one_node=True))[0] == MountPlan()
    assert not refusal(tmp_path, "./conf:/conf:ro")
    on_nodes = "{type: bind, source: ./conf, target: /conf, bind: {create_host_path: false}}"
    assert not refusal(tmp_path, on_nodes)


@pytest.mark.parametrize(
    "volume", ["./data:/x", "./data/a:/x", "../a:/x", "../a:/x:ro", "./b:/x:ro"]
)
def test_a_deployed_mount_is_neither_refused_nor_replaced(tmp_path: Path, volume: str) -> None:
    """The node may hold what containers wrote there, and its tasks keep running."""
    write(tmp_path / "a")
    write(tmp_path / "deploy" / "data" / "a")
    found = loaded(tmp_path / "deploy", volume)
    plan, project = planned(found, ClusterFacts(found.project))
    assert (project, plan.refusals) == (found.project, [])
    recreated = planned(found, ClusterFacts(found.project), is_recreated=True)[0]
    assert bool(recreated.copied_mounts) is (volume == "../a:/x:ro")


def test_a_directory_that_a_deployed_service_writes_is_not_copied_for_readers(
    tmp_path: Path,
) -> None:
    """Also after the writer has left the file; only `:ro` on the writer asks for a copy."""
    write(tmp_path / "certs" / "old.pem")
    before = loaded(tmp_path, "./other:/x", others="['./certs:/out']").project
    reader = loaded(tmp_path, "./certs:/certs:ro")
    assert planned(reader, ClusterFacts(before))[1] == reader.project
    asked = loaded(tmp_path, "./certs:/certs:ro", others="['./certs:/out:ro']")
    assert planned(asked, ClusterFacts(before))[0].copied_mounts == {
        ("web", "/certs"),
        ("zoo", "/out"),
    }


def test_a_relative_mount_deployed_from_another_checkout_directory_is_refused(
    tmp_path: Path,
) -> None:
    """`./data` is another path there; a source that the user renamed is meant to be new."""
    cluster = ClusterFacts(loaded(tmp_path / "one", "./data:/data").project)
    (problem,) = planned(loaded(tmp_path / "two", "./data:/data"), cluster)[0].refusals
    assert f"{tmp_path}/one/data" in problem.hint
    for source in (f"{tmp_path}/one/data", "./fresh"):
        assert not planned(loaded(tmp_path / "two", f"{source}:/data"), cluster)[0].refusals


def test_nested_bind_mounts_are_refused_unless_the_services_share_a_path(tmp_path: Path) -> None:
    """Only equal paths keep services together."""
    writer = "['./data:/data']"
    assert "overlaps data" in refusal(tmp_path, "./data/www:/www:ro", others=writer)
    assert not refusal(tmp_path, "./data:/www:ro", others=writer)
    assert not refusal(tmp_path, "./data/www:/www:ro", "./data:/data", others=writer)


def test_a_local_cluster_bind_mounts_the_files_directly(tmp_path: Path) -> None:
    """But for a global service, which would find nothing on a node that joins."""
    write(tmp_path / "a")
    local = ClusterFacts(has_one_node=True, is_only_this_host=True)
    assert planned(loaded(tmp_path, "./a:/a:ro", ".:/src"), local)[0] == MountPlan()
    everywhere = loaded(tmp_path, "./a:/a:ro", more="deploy: {mode: global}")
    assert planned(everywhere, local)[0].copied_mounts


def test_the_local_node_is_not_confused_with_a_tunnel_or_container_host() -> None:
    """Neither the far end of a tunnel nor the host of this container."""
    info = an_info()
    node = dataclasses.replace(a_node_view(0), info=info)
    here = (info.advertise_address,)
    assert build_cluster_facts([node], None, info.boot_id, (), is_direct=True).is_only_this_host
    assert not build_cluster_facts([node], None, "other", here, is_direct=True).is_only_this_host
    assert not build_cluster_facts(
        [node], None, info.boot_id, (), is_direct=False
    ).local_node_identifiers
    for nodes, is_direct in (([node], False), ([node, a_node_view(1)], True)):
        facts = build_cluster_facts(nodes, None, info.boot_id, here, is_direct=is_direct)
        assert (facts.local_node_identifiers[0], facts.is_only_this_host) == (info.name, False)


def test_the_docker_socket_in_the_project_directory_is_not_a_local_bind_mount():
    """A project in /run can mount Docker's socket; its own files there are still copied."""
    sources = {
        "/run/docker.sock": MountSource(MountSourceKind.OTHER),
        "/run/app.conf": MountSource(MountSourceKind.FILE, {"": LocalFile(b"x", 0o644)}),
    }
    files = LocalMountSources("/run", sources.__getitem__)
    assert [files.is_local_bind_mount(Mount(MountKind.BIND, path, "/x")) for path in sources] == [
        False,
        True,
    ]


def test_a_copied_mount_cannot_be_backed_up(tmp_path: Path) -> None:
    """No node has its path."""
    write(tmp_path / "site" / "index.html")
    mount = "{type: bind, source: ./site, target: /a, read_only: true, x-dray: {backup: {to: a}}}"
    assert "no node has it to back up" in refusal(tmp_path, mount)


def test_the_refusal_of_a_directory_with_pg_version_says_it_is_a_database(tmp_path: Path) -> None:
    """The hint suggests neither an image nor a read-only mount."""
    (tmp_path / "data").mkdir()
    (tmp_path / "data/PG_VERSION").write_text("17")
    (problem,) = planned(loaded(tmp_path, "./data:/var/lib/postgresql/data"))[0].refusals
    assert "is the directory of a database" in str(problem)
