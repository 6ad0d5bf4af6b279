"""A project is adapted to the containers that Compose runs, and compared with them."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.compose.checks.acceptance import _check_published_ports
from dray.model import Mount, MountKind, PublishedPort
from dray.node.runtime.docker.core.compose import parse_container
from dray.scheduler.commands.core.rules.published_ports import assign_published_ports
from dray.scheduler.features.takeovers.core.plan import plan_takeover
from dray.views import ComposeContainer, ComposeProcess, ComposeSetup, Takeover, TakeoverPhase
from tests.support.builders import a_snapshot
from tests.unit.dray.compose.loading import load_project

ANY = "0.0.0.0"  # noqa: S104 - a setting, not bound
IMAGE_ID, DIGEST = f"sha256:{'a' * 64}", f"sha256:{'d' * 64}"
ANONYMOUS = Mount(MountKind.VOLUME, "b" * 64, "/data")


def a_container(service="web", number=1, *, state="running", ports=(), **setup):
    """Return a container of the image `app`."""
    is_running = state in ("running", "unhealthy")
    return ComposeContainer(
        f"{service}{number}",
        f"shop-{service}-{number}",
        service,
        number,
        is_running,
        state == "running",
        state == "completed",
        ports=ports,
        setup=replace(ComposeSetup("app", IMAGE_ID, content_digest=IMAGE_ID), **setup),
    )


def plan_web(keys, *containers, built=(), rest=""):
    """Return the plan for one service with these keys."""
    project = load_project(f"services: {{web: {{image: app, {keys}}}}}\n{rest}")
    return plan_takeover(project, containers, built, (), 5.0)


def test_the_plan_keeps_each_services_replica_count_and_completed_jobs():
    """Scaled, stopped, completed, failed, never started, or no longer in the file."""
    project = load_project("""
services:
  seed: {image: app}
  broken: {image: app}
  new: {image: app}
  once: {image: app}
  web:
    image: app
    depends_on:
      seed: {condition: service_completed_successfully}
      broken: {condition: service_completed_successfully}
      new: {condition: service_started}
""")
    containers = [
        *(a_container(number=n) for n in (2, 3)),
        a_container(state="stopped"),
        *(a_container(name, state="completed") for name in ("seed", "once", "old")),
        a_container("broken", state="failed"),
    ]
    plan = plan_takeover(project, containers, (), (), 5.0)
    services = {service.name: service for service in plan.project.services}
    assert {n: s.mode.replicas for n, s in services.items()} == {"once": 0, "seed": 1, "web": 2}
    assert (
        [other.service for other in services["web"].depends_on] == plan.completed_jobs == ["seed"]
    )
    assert (plan.obstacles, plan.differences, len(plan.containers)) == ([], [], len(containers))
    stages = {container.service: container.stage for container in plan.containers}
    assert stages["web"] > stages["seed"]
    assert not any(container.setup for container in plan.containers)


@pytest.mark.parametrize(
    ("keys", "setup", "built", "reference"),
    [
        ("", {"registry_digest": DIGEST}, (), f"app@{DIGEST}"),
        ("", {}, (), "app:latest-compose-dray-aaaaaaaaaaaa"),
        ("pull_policy: never", {"registry_digest": DIGEST}, (), "app:latest-compose-dray-"),
        ("build: .", {"image": "shop_web"}, ("web",), "app:dray-aaaaaaaaaaaa"),
        ("", {"image": "host:5000/old:1"}, (), "host:5000/old:1-compose-dray-aaaaaaaaaaaa"),
    ],
)
def test_a_service_is_pinned_to_the_image_of_its_running_container(keys, setup, built, reference):
    """Whatever its tag means by now."""
    plan = plan_web(keys, a_container(**setup), built=built)
    image = plan.project.services[0].pinned_image.reference
    assert image.startswith(reference)
    assert plan.image_tags == ({} if "@" in image else {image: IMAGE_ID})


def test_slots_inherit_anonymous_volumes_and_chosen_ports():
    """Those of the image too."""
    ports = (PublishedPort(80, 32_770),)
    container = a_container(number=4, ports=ports, mounts=(ANONYMOUS,), image_volumes=("/data/",))
    plan = plan_web("ports: ['80']", container)
    assert plan.containers[0].adopted_volumes == ((ANONYMOUS.source, "web.1.import@/data"),)
    assert (plan.project.services[0].ports, plan.differences) == (ports, [])


@pytest.mark.parametrize(
    ("keys", "containers", "text"),
    [
        ("", [a_container(mounts=(ANONYMOUS,))], "mounts nothing there"),
        ("volumes: ['data:/data']", [a_container(mounts=(ANONYMOUS,))], "mounts shop_data there"),
        (
            "volumes: ['/srv/new:/data']",
            [a_container(state="stopped", mounts=(Mount(MountKind.BIND, "/srv/old", "/data"),))],
            "has /srv/old at /data",
        ),
        ("volumes: [/data]", [a_container(number=n, mounts=(ANONYMOUS,)) for n in (1, 2)], "share"),
        ("", [a_container(), a_container("old")], "no service old"),
        ("", [a_container(), a_container("")], "docker compose run"),
    ],
)
def test_a_mount_mismatch_or_a_volume_still_in_use_is_a_takeover_obstacle(keys, containers, text):
    """No flag accepts these."""
    (obstacle,) = plan_web(keys, *containers, rest="volumes: {data: {}}").obstacles
    assert text in obstacle


@pytest.mark.parametrize(
    ("keys", "container", "text"),
    [
        ("environment: {A: b}", a_container(), "variables differ: A"),
        ("", a_container(process=ComposeProcess((("A", "b"),))), "variables differ: A"),
        ("command: [b]", a_container(process=ComposeProcess(command=("a",))), "command differs"),
        ("user: www", a_container(), "the user is www"),
        ("ports: ['81:80']", a_container(), "publishes 81/tcp"),
        ("", a_container(ports=(PublishedPort(80, 81),)), "does not publish 81/tcp"),
        ("", a_container(image="app:old"), "it keeps app:old"),
        ("", a_container(neighbours=("traefik",)), "traefik on the project's Docker networks"),
        (
            "secrets: [key]",
            a_container(
                mounts=(Mount(MountKind.BIND, "/srv/key", "/run/secrets/key", True),),
                file_digests=(("/run/secrets/key", "0" * 64),),
            ),
            "has other content than /srv/key",
        ),
    ],
)
def test_a_file_that_differs_from_its_container_is_a_difference_not_an_obstacle(
    keys, container, text
):
    """A user may accept these."""
    plan = plan_web(keys, container, rest="secrets: {key: {file: key.txt}}")
    (difference,) = plan.differences
    assert text in difference
    assert not plan.obstacles


def test_image_defaults_and_port_ranges_are_not_reported_as_differences():
    """Nor is a range of ports."""
    process = ComposeProcess((("A", "b"),), ("/entry",), ("serve",), "www")
    ports = tuple(PublishedPort(n, n + 1000, host_ip="::") for n in range(7000, 7200))
    container = a_container(ports=ports, process=process, image_process=process)
    assert not plan_web("ports: ['8000-8199:7000-7199']", container).differences


@pytest.mark.parametrize(
    ("keys", "setup", "kept", "counts"),
    [
        ("volumes: [/data]", {"mounts": (ANONYMOUS,)}, True, (0, 0)),
        ("", {}, False, (0, 0)),
        ("hostname: mq", {"hostname": "mq"}, False, (0, 0)),
        ("hostname: mq", {}, False, (0, 1)),
        ("hostname: mq, volumes: [/data]", {"mounts": (ANONYMOUS,)}, False, (1, 0)),
        ("volumes: [/data]", {"mounts": (ANONYMOUS,), "hostname": "mq"}, False, (1, 0)),
    ],
)
def test_a_container_with_data_keeps_its_host_name_or_is_refused(keys, setup, kept, counts):
    """Without data, another name in the file is a difference that a user may accept."""
    plan = plan_web(keys, a_container(number=3, **{"hostname": "0123456789ab", **setup}))
    assert plan.hostnames == ({"web.1": "0123456789ab"} if kept else {})
    assert (len(plan.obstacles), len(plan.differences)) == counts


@pytest.mark.parametrize("state", ["running", "stopped"])
@pytest.mark.parametrize("setup", [{"unmounted_databases": ("/a.db",)}, {"inspection_error": "x"}])
def test_a_database_that_may_be_inside_a_container_is_an_obstacle(setup, state):
    """Unless the file accepts its loss."""
    container = a_container(state=state, **setup)
    [obstacle] = plan_web("", container).obstacles
    assert obstacle.startswith("web: ")
    assert plan_web("x-dray: {volume_loss: accept}", container).obstacles == []
    with_data = a_container(state=state, mounts=(ANONYMOUS,), **setup)
    assert "for the import only" in plan_web("volumes: [/data]", with_data).obstacles[-1]


def test_a_lost_image_is_replaced_only_with_the_users_consent():
    """Without another image of that name, the service is refused."""
    [difference] = plan_web("", a_container(is_image_lost=True)).differences
    [obstacle] = plan_web("", a_container(is_image_lost=True, image_id="")).obstacles
    assert (difference[:5], obstacle[:5]) == ("web: ", "web: ")


def test_a_mount_that_becomes_read_only_is_a_difference():
    """The program's writes would fail."""
    container = a_container(mounts=(Mount(MountKind.BIND, "/srv/a", "/a"),))
    plan = plan_web('volumes: ["/srv/a:/a:ro"]', container)
    assert plan.differences == ["web: /a becomes read-only"]


def test_a_running_job_is_an_obstacle():
    """It would be interrupted, and not run again."""
    [obstacle] = plan_web("deploy: {mode: replicated-job}", a_container()).obstacles
    assert "is a job" in obstacle


@pytest.mark.parametrize(
    ("bound", "default", "stored", "shown"),
    [
        ([ANY, "::"], "", [""], ["8080/tcp"]),
        ([ANY, "::"], "127.0.0.1", [ANY, "::"], ["0.0.0.0:8080/tcp", "[::]:8080/tcp"]),
        (["127.0.0.1"], "127.0.0.1", [""], ["127.0.0.1:8080/tcp"]),
        (["127.0.0.1"], "", ["127.0.0.1"], ["127.0.0.1:8080/tcp"]),
    ],
)
def test_a_port_keeps_its_addresses_whatever_the_nodes_default(bound, default, stored, shown):
    """The plan shows them, and a deployment of the same file changes nothing."""
    parsed = parse_container(
        {
            "Id": "1",
            "Name": "/shop-web-1",
            "Image": IMAGE_ID,
            "State": {},
            "Config": {},
            "HostConfig": {"PortBindings": {"80/tcp": [{"HostIp": "", "HostPort": "8080"}]}},
            "NetworkSettings": {
                "Ports": {"80/tcp": [{"HostIp": host, "HostPort": "8080"} for host in bound]}
            },
        }
    )
    container = replace(a_container(ports=parsed.ports), bound_ports=parsed.bound_ports)
    project = load_project("services: {web: {image: app, ports: ['8080:80']}}")
    plan = plan_takeover(project, [container], (), (), 5.0, default_address=default, has_ipv6=True)
    ports = plan.project.services[0].ports
    assert [port.host_ip for port in ports] == stored
    assert not list(_check_published_ports(plan.project))
    assert (list(plan.services[0].ports), plan.differences) == (shown, [])
    takeover = Takeover("shop", "", "", TakeoverPhase.STOPPING, tuple(plan.containers))
    empty = a_snapshot([])
    cluster = replace(empty.cluster, range6_cidr="fd00::/48")
    snapshot = replace(empty, cluster=cluster, takeovers={"shop": takeover})
    assert assign_published_ports(snapshot, "shop", project.services)[0].ports == ports
