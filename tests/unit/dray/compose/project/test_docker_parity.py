"""The loader accepts what Docker accepts: container names, built-in networks, mount options."""

from __future__ import annotations

from typing import Final

import pytest

from dray.compose import Loaded
from dray.model import (
    BindOptions,
    GpuRequest,
    Healthcheck,
    HealthcheckKind,
    MountKind,
    NetworkMode,
    ServiceKey,
    ServiceSpec,
)
from dray.scheduler.planning.reconcile.data.volumes import volume_name_for_slot
from tests.support.compose_cases.files import service_of
from tests.unit.dray.compose.project.loading import loaded

VPN: Final = """\
services:
  vpn: {image: vpn, container_name: pia, ports: ["80:80"]}
  torrent: {image: torrent, %s}
"""


def service(result: Loaded, name: str) -> ServiceSpec:
    """Return a service by its name."""
    return next(each for each in result.project.services if each.name == name)


@pytest.mark.parametrize("container", ["pia", "my_shop-vpn-1", "my_shop_vpn_1"])
def test_a_container_reference_resolves_to_its_service(container: str) -> None:
    """`container_name`, or the names that Docker Compose gives; it starts first."""
    text = VPN if container == "pia" else VPN.replace("container_name: pia, ", "")
    found = service(loaded(text % f"network_mode: 'container:{container}'"), "torrent")
    task = found.task
    assert (task.network_mode, task.network_mode_target) == (NetworkMode.SERVICE, "vpn")
    assert [each.service for each in found.depends_on] == ["vpn"]


def test_pid_and_ipc_container_references_resolve_to_services() -> None:
    """`pid` and `ipc` name it in the same way."""
    found = service(loaded(VPN % "pid: 'container:pia', ipc: 'container:pia'"), "torrent")
    security = found.task.container.security
    assert (security.pid_mode, security.ipc_mode) == ("service:vpn", "service:vpn")
    assert found.task.lenders == ("vpn",)


def test_a_container_reference_adds_no_dependency_that_would_form_a_cycle() -> None:
    """The order that the file gives stays."""
    text = VPN % "network_mode: 'container:pia'"
    result = loaded(text.replace("image: vpn,", "image: vpn, depends_on: [torrent],"))
    assert service(result, "torrent").depends_on == ()


@pytest.mark.parametrize(
    "text",
    [
        "services: {web: {image: x, network_mode: host, ports: ['80:80']}}",
        "services: {web: {image: x, networks: [outside], ports: ['80:80']}}\n"
        "networks: {outside: {external: true, name: host}}",
        "services: {web: {image: x, networks: [outside], ports: ['80:80']}}\n"
        "networks: {outside: {external: {name: host}}}",
    ],
    ids=["mode", "network", "older form"],
)
def test_host_mode_or_an_external_host_network_uses_host_mode_and_ignores_ports(text: str) -> None:
    """Stack files ask for it by an external network; ports beside it have no effect, as there."""
    result = loaded(text)
    found = service(result, "web")
    assert (found.task.network_mode, found.ports) == (NetworkMode.HOST, ())
    assert [each.path for each in result.ignored] == ["services.web.ports"]


def test_the_host_network_is_ignored_beside_other_networks() -> None:
    """A container has one stack: that of the cluster, where its neighbours are."""
    result = loaded(
        "services: {web: {image: x, networks: [front, host]}}\n"
        "networks: {front: {}, host: {external: true, name: host}}"
    )
    task = service(result, "web").task
    assert task.network_mode is NetworkMode.CLUSTER
    assert [each.network for each in task.networks] == ["front"]
    assert [each.path for each in result.ignored] == ["services.web.networks.host"]


def test_network_mode_bridge_becomes_a_project_network_named_bridge() -> None:
    """Its services reach each other, and not those of other networks."""
    result = loaded(
        "services: {a: {image: x, network_mode: bridge}, b: {image: x, network_mode: bridge},"
        " c: {image: x}}"
    )
    networks = {
        each.name: [one.network for one in each.task.networks] for each in result.project.services
    }
    assert networks == {"a": ["bridge"], "b": ["bridge"], "c": ["default"]}
    assert {each.key: each.name for each in result.project.networks} == {
        "bridge": "my_shop_bridge",
        "default": "my_shop_default",
    }


def test_an_external_bridge_network_equals_bridge_mode() -> None:
    """It is that of `network_mode: bridge`."""
    result = loaded(
        "services: {a: {image: x}, b: {image: x, network_mode: bridge}}\n"
        "networks: {default: {external: true, name: bridge}}"
    )
    networks = [each.task.networks[0].network for each in result.project.services]
    assert networks == ["default", "default"]
    [network] = result.project.networks
    assert (network.name, network.external) == ("my_shop_bridge", False)


def test_a_network_mode_name_resolves_to_a_project_or_external_network() -> None:
    """It is the file's own network of that name, or one that was made outside."""
    result = loaded(
        "services: {a: {image: x, network_mode: my_shop_back}, b: {image: x, network_mode: proxy},"
        " c: {image: x, networks: [proxy]}}\nnetworks: {back: {}, proxy: {}}"
    )
    names = {each.key: (each.name, each.external) for each in result.project.networks}
    joined = {
        each.name: [names[one.network] for one in each.task.networks]
        for each in result.project.services
    }
    assert joined == {
        "a": [("my_shop_back", False)],
        "b": [("proxy", True)],
        "c": [("my_shop_proxy", False)],
    }


def test_only_secrets_and_configs_that_active_services_use_need_a_source() -> None:
    """Whoever does not turn a tunnel on has no token for it; what is used has to be there."""
    text = (
        "services: {web: {image: x, secrets: [%s]},"
        " tunnel: {image: x, profiles: [t], secrets: [b]}}"
        "\nsecrets: {a: {file: ./a}, b: {environment: TOKEN}}\nconfigs: {c: {file: ./c}}"
    )
    result = loaded(text % "a", a="1")
    assert [each.key for each in result.project.secrets] == ["a"]
    assert result.project.configs == ()
    assert [each.path for each in result.ignored] == ["secrets.b.environment", "configs.c.file"]
    refused = loaded(text % "b", is_whole=False, a="1").refusals
    assert [each.path for each in refused] == ["secrets.b.environment"]


def test_volumes_from_inherits_mounts_and_own_mounts_win() -> None:
    """They are those that the other one has, also from a third; its own mounts win."""
    result = loaded(
        "services:\n"
        "  web: {image: x, volumes_from: ['app:ro'], volumes: ['/own:/etc/app']}\n"
        "  app: {image: x, volumes_from: [files], volumes: ['/conf:/etc/app', '/run/a:/a']}\n"
        "  files: {image: x, volumes: ['data:/data']}\n"
        "volumes: {data: {}}"
    )
    mounts = service(result, "web").task.container.mounts
    assert [(each.source, each.target, each.read_only) for each in mounts] == [
        ("/own", "/etc/app", False),
        ("/run/a", "/a", True),
        ("data", "/data", True),
    ]


def test_use_api_socket_becomes_one_socket_mount() -> None:
    """`use_api_socket` is a mount, once."""
    result = loaded("services: {web: {image: x, use_api_socket: true}}")
    container = service(result, "web").task.container
    assert [each.target for each in container.mounts] == ["/var/run/docker.sock"]
    assert not container.security.use_api_socket


def test_a_named_volume_keeps_its_selinux_option() -> None:
    """`name:/path:Z` labels the volume's files."""
    result = loaded("services: {web: {image: x, volumes: ['data:/data:ro,Z']}}\nvolumes: {data: }")
    [mount] = service(result, "web").task.container.mounts
    assert (mount.kind, mount.read_only) == (MountKind.VOLUME, True)
    assert mount.bind == BindOptions(selinux="Z")


def test_options_of_another_mount_type_are_ignored() -> None:
    """They have no effect, as in Docker Compose."""
    result = loaded(
        "services: {web: {image: x, volumes: [{type: volume, source: data, target: /data,"
        " bind: {propagation: shared}}]}}\nvolumes: {data: }"
    )
    [mount] = service(result, "web").task.container.mounts
    assert mount.bind is None
    assert [each.path for each in result.ignored] == ["services.web.volumes[0].bind.propagation"]


def test_a_static_address_in_an_external_network_is_accepted() -> None:
    """Its subnet is not in this file."""
    result = loaded(
        "services: {web: {image: x, networks: {proxy: {ipv4_address: 172.20.0.5}}}}\n"
        "networks: {proxy: {external: true}}"
    )
    assert service(result, "web").task.networks[0].ipv4_address == "172.20.0.5"


@pytest.mark.parametrize("deploy", ["mode: global", "replicas: 3"])
def test_container_name_is_accepted_with_several_replicas(deploy: str) -> None:
    """`docker stack deploy` takes it; here it is a further name of the service."""
    text = f"services: {{web: {{image: x, container_name: exporter, deploy: {{{deploy}}}}}}}"
    assert service(loaded(text), "web").task.container_name == "exporter"


def test_two_services_may_publish_the_same_host_mode_port() -> None:
    """They run on different nodes, as in a Swarm."""
    port = "{target: 80, published: 80, mode: host}"
    result = loaded(
        f"services: {{a: {{image: x, ports: [{port}]}}, b: {{image: x, ports: [{port}]}}}}"
    )
    assert [len(each.ports) for each in result.project.services] == [1, 1]
    with pytest.raises(AssertionError):
        loaded(f"services: {{a: {{image: x, ports: [{port}]}}, b: {{image: x, ports: ['80:80']}}}}")


def test_a_reservation_above_the_limit_is_accepted() -> None:
    """Nobody is harmed by a node that keeps some room."""
    resources = "{limits: {cpus: '0.5'}, reservations: {cpus: '1'}}"
    result = loaded(f"services: {{web: {{image: x, deploy: {{resources: {resources}}}}}}}")
    assert service(result, "web").task.reservations.cpu_millis == 1000


@pytest.mark.parametrize(
    ("gpus", "reserved", "count", "ids"),
    [
        ("all", 1, -1, ()),
        ("[{count: all}]", 1, -1, ()),
        ("[{device_ids: ['0', '3']}]", 2, 0, ("0", "3")),
        ("[{count: 2}]", 2, 2, ()),
    ],
)
def test_gpus_are_requested_as_written(gpus, reserved, count, ids) -> None:
    """Placement reserves their number."""
    result = loaded(f"services: {{web: {{image: x, gpus: {gpus}}}}}")
    reservations = service(result, "web").task.reservations
    assert reservations.gpu == GpuRequest(count=reserved)
    assert (reservations.devices[0].count, reservations.devices[0].device_ids) == (count, ids)
    assert not result.ignored


def test_a_shell_health_check_uses_its_first_string_as_the_command() -> None:
    """The shell takes the first one for the command, and so does Docker."""
    result = loaded(
        "services: {db: {image: x, healthcheck: {test: [CMD-SHELL, pg_isready, -U, postgres]}}}"
    )
    check = service(result, "db").task.container.healthcheck
    assert check == Healthcheck(HealthcheckKind.SHELL, ("pg_isready",))
    assert [each.path for each in result.ignored] == ["services.db.healthcheck.test[2]"]


def test_a_seccomp_profile_file_is_inlined_and_refused_if_missing_or_not_json() -> None:
    """The engine takes its text; nodes do not have the file."""
    text = "services: {web: {image: x, security_opt: ['seccomp=profile', 'seccomp:unconfined']}}"
    found = service(loaded(text, profile='{"defaultAction": "SCMP_ACT_LOG"}'), "web")
    options = found.task.container.security.security_opt
    assert options == ('seccomp={"defaultAction":"SCMP_ACT_LOG"}', "seccomp:unconfined")
    for files in ({}, {"profile": "no JSON"}):
        refused = loaded(text, is_whole=False, **files).refusals
        assert [each.path for each in refused] == ["services.web.security_opt[0]"]


def test_a_stack_ignores_an_extra_host_without_an_address() -> None:
    """Swarm goes without it: mostly it is the rest of a list whose key is a comment."""
    text = "services:\n  web:\n    image: x\n    deploy: {}\n    extra_hosts:\n"
    text += "      - db:10.0.0.1\n      - CAP_SYS_TIME\n"
    result = loaded(text)
    assert service(result, "web").task.container.extra_hosts == (("db", "10.0.0.1"),)
    (warning,) = result.warnings
    assert str(warning.position).endswith("compose.yaml:7:9")


def test_an_uninterpolated_extra_host_is_kept() -> None:
    """Without interpolation nobody knows yet whether it lacks an address."""
    text = "services: {web: {image: x, deploy: {}, extra_hosts: ['${GW}']}}"
    assert service_of(text, interpolate=False)["extra_hosts"] == ["${GW}"]


APART: Final = """\
services:
  etcd:
    image: x
    volumes: ["data:/data"]
    deploy: {replicas: %d, placement: {max_replicas_per_node: 1}}
%s
volumes: {data: }
"""


def test_replicas_on_separate_nodes_get_separate_volumes() -> None:
    """The first has the name that it has when it is alone: growing leaves its data in place."""
    (alone,) = loaded(APART % (1, "")).project.volumes
    result = loaded(APART % (3, ""))
    (volume,) = result.project.volumes
    found = service(result, "etcd")
    assert found.task.container.placeholders
    key = ServiceKey("my_shop", "etcd")
    names = [volume_name_for_slot(volume.name, key, found, slot) for slot in (1, 2, 3)]
    assert names == [alone.name, f"{alone.name}-2", f"{alone.name}-3"]


def test_separated_replicas_cannot_share_a_volume_with_another_service() -> None:
    """It is on one node."""
    backup = "  backup: {image: x, volumes: ['data:/data']}"
    (refused,) = loaded(APART % (3, backup), is_whole=False).refusals
    assert refused.path == "services.etcd.deploy.placement.max_replicas_per_node"
