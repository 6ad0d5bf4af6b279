"""A Swarm's stack becomes a Compose file that means the same."""

from __future__ import annotations

import copy
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import pytest

from dray.cli.workflows.swarm.core.compose_files import StackFiles, generate_stack_files
from dray.cli.workflows.swarm.core.node_mapping import match_nodes
from dray.cli.workflows.swarm.core.snapshot import SwarmSnapshot, group_into_stacks
from dray.compose import Loaded, LoadRequest, load
from dray.compose.canonical.yaml_output import dump_config_yaml
from dray.docker_api.core.names import index_resource_names
from dray.docker_api.core.service_requests import parse_service_request
from dray.docker_api.core.values import Json, derive_object_id
from dray.model import ProjectSpec, RestartAction
from tests.unit.cli.swarm.builders import (
    a_file,
    a_listed_service,
    a_listed_task,
    a_mount,
    a_network,
    a_swarm_node,
)
from tests.unit.docker_api.sample_service import NAMES, PROJECT, SPEC

PATH = "/swarm/shop/compose.yaml"
NODES = tuple(map(a_swarm_node, ("n1", "n2", "n3")))


class Files:
    """A file system that holds a stack's files."""

    def __init__(self, files: StackFiles) -> None:
        """Write them."""
        self.content = {PATH: dump_config_yaml(files.compose_file).encode()}
        self.content |= {
            f"/swarm/shop/{name}": each for name, each in files.config_contents_by_path.items()
        }

    def read(self, path: str, bytes_max: int) -> bytes | None:
        """Return a file's content."""
        return self.content.get(path)

    def exists(self, path: str) -> bool:
        """Return whether there is such a file."""
        return path in self.content


def loaded(files: StackFiles) -> ProjectSpec:
    """Return what a stack's files come to."""
    found = load(LoadRequest((PATH,)), Files(files))
    assert isinstance(found, Loaded), found
    assert not found.refusals, found.refusals
    return found.project


def written(listing: SwarmSnapshot, *ended: str, strangers: Sequence[str] = ()) -> StackFiles:
    """Return the first stack's files."""
    known = match_nodes(listing.nodes, ())
    return generate_stack_files(
        group_into_stacks(listing.services)[0], listing, known, ended, strangers
    )


def test_a_service_with_all_options_survives_export_to_compose() -> None:
    """Also after what goes without saying was left out."""
    spec: Json = copy.deepcopy(SPEC)
    container = spec["TaskTemplate"]["ContainerSpec"]
    container["Mounts"][1] |= {"Source": "/sys"}
    spec["TaskTemplate"]["Placement"].pop("Platforms")
    spec["TaskTemplate"].pop("ForceUpdate")
    listing = SwarmSnapshot(
        ({"ID": "1", "Spec": spec},),
        networks=tuple(
            {"Id": derive_object_id("network", name), "Name": name, "Labels": labels}
            for name, labels in (
                ("shop_default", {"com.docker.stack.namespace": "shop"}),
                ("edge", {}),
            )
        ),
        configs=(a_file("shop_cfg", "shop", b"a: $b\n"),),
        secrets=(a_file("shop_pw", "shop"),),
    )
    files = written(listing)
    project = loaded(files)
    known = index_resource_names([PROJECT, ProjectSpec("x", networks=(PROJECT.networks[1],))])
    known["networks"] |= {derive_object_id("network", "edge"): "edge"}
    service = parse_service_request("web", spec, NAMES, known).service
    replacing = replace(service.dray, on_restart=RestartAction.REPLACE)
    assert project.services == (replace(service, dray=replacing),)
    assert [(each.key, each.content) for each in project.configs] == [("cfg", b"a: $b\n")]
    assert [(each.name, each.external) for each in project.secrets] == [("shop_pw", True)]
    external = {each.name: each.external for each in project.networks}
    assert external == {"shop_default": False, "edge": True}


SHOP = SwarmSnapshot(
    (
        a_listed_service(
            "shop_db",
            "shop",
            container={"Mounts": [a_mount("shop_data")], "Env": ["PASSWORD=a$b"]},
            template={"RestartPolicy": {"Condition": "any", "Delay": 5_000_000_000}},
        ),
        a_listed_service(
            "shop_web",
            "shop",
            container={"StopGracePeriod": 10_000_000_000},
            endpoint={
                "Ports": [{"Protocol": "tcp", "TargetPort": 80, "PublishedPort": 8080}],
            },
            Mode={"Replicated": {"Replicas": 2}},
        ),
    ),
    (a_listed_task("shop_db", "id-n2"), a_listed_task("shop_web", "id-n1")),
    NODES,
    (a_network("shop_default", "shop"),),
)


def test_a_small_stack_exports_to_a_minimal_file(check_text: Any) -> None:
    """It reads like one that somebody has written."""
    check_text(dump_config_yaml(written(SHOP).compose_file))
    loaded(written(SHOP))


def data_of(*mounts: Json, nodes: tuple[str, ...], **spec: Any) -> ProjectSpec:
    """Return the project of a service with mounts whose tasks are on nodes."""
    service = a_listed_service("shop_db", "shop", container={"Mounts": list(mounts)}, **spec)
    tasks = tuple(a_listed_task("shop_db", f"id-{each}") for each in nodes)
    return loaded(
        written(SwarmSnapshot((service,), tasks, NODES, (a_network("shop_default", "shop"),)))
    )


NFS: Json = {"VolumeOptions": {"DriverConfig": {"Options": {"type": "nfs", "device": ":/a"}}}}


@pytest.mark.parametrize(
    ("mount", "nodes", "mode", "held", "external"),
    [
        (a_mount("shop_data"), ("n2",), {}, ["n2"], [True]),
        (a_mount("shop_data"), ("n1", "n2"), {}, ["not n3"], [True]),
        (a_mount("shop_data"), ("n1", "n2"), {"Mode": {"Global": {}}}, [], [False]),
        (a_mount("shop_data"), (), {}, [], [False]),
        (a_mount("shop_data", **NFS), ("n2",), {}, [], [False]),
        (a_mount("/srv/data", "bind"), ("n2",), {}, ["n2"], []),
        (a_mount("/srv/data", "bind"), ("n1", "n2"), {}, ["not n3"], []),
        (a_mount("/var/run/docker.sock", "bind"), ("n2",), {}, [], []),
        (a_mount("", "tmpfs"), ("n2",), {}, [], []),
    ],
    ids=[
        "one",
        "several",
        "global",
        "none yet",
        "network",
        "folder",
        "folders",
        "socket",
        "memory",
    ],
)
def test_a_local_volume_pins_its_service_to_its_node(
    mount: Json, nodes: tuple[str, ...], mode: Json, held: list[str], external: list[bool]
) -> None:
    """A volume on one machine is never recreated, and holds its service there."""
    project = data_of(mount, nodes=nodes, **mode)
    signs = {1: "", 2: "not "}
    found = [f"{signs[e.op.value]}{e.value}" for e in project.services[0].placement.constraints]
    assert found == held
    assert [each.external for each in project.volumes] == external
    assert all(each.name == "shop_data" for each in project.volumes)


@pytest.mark.parametrize(
    ("homes", "held"),
    [(["n2"], ["== n2"]), (["n1", "n2"], ["!= n3", "!= n9"])],
    ids=["one", "several"],
)
def test_a_suspended_service_is_pinned_to_the_node_with_its_data(
    homes: Sequence[str], held: Sequence[str]
) -> None:
    """The Swarm knows no task of it any more; dray may have machines that the Swarm has not."""
    service = a_listed_service("shop_db", "shop", container={"Mounts": [a_mount("shop_data")]})
    before = {"shop_db": tuple(f"id-{each}" for each in homes)}
    listing = SwarmSnapshot(
        (service,),
        (),
        NODES,
        (a_network("shop_default", "shop"),),
        data_nodes_by_suspended_service=before,
    )
    found = written(listing, strangers=["n9"]).compose_file
    told = found["services"]["db"]["deploy"]["placement"]["constraints"]
    assert told == [f"node.hostname {each}" for each in held]
    assert found["volumes"]["data"] == {"external": True, "name": "shop_data"}


def test_a_rejoined_swarm_nodes_stale_entry_adds_no_exclusion_constraint() -> None:
    """Its former entry has the same host name."""
    former = a_swarm_node("n2") | {"ID": "former", "Status": {"State": "down"}}
    service = a_listed_service("shop_db", "shop", container={"Mounts": [a_mount("shop_data")]})
    tasks = (a_listed_task("shop_db", "id-n1"), a_listed_task("shop_db", "id-n2"))
    networks = (a_network("shop_default", "shop"),)
    project = loaded(written(SwarmSnapshot((service,), tasks, (*NODES, former), networks)))
    assert [each.value for each in project.services[0].placement.constraints] == ["n3"]


def test_templated_volume_names_get_valid_distinct_keys() -> None:
    """Each its own."""
    names = ["shop_data-{{.Task.Slot}}", "shop_data-{{ .Task.Slot }}", "shop_data-Task.Slot"]
    mounts = [a_mount(name) | {"Target": f"/{at}"} for at, name in enumerate(names)]
    volumes = data_of(*mounts, nodes=("n1",)).volumes
    assert {each.name for each in volumes} == set(names)
    assert {each.key for each in volumes} >= {"data-Task.Slot"}


def test_internal_networks_stay_internal() -> None:
    """A hand-made one is said to be internal by each file that joins it."""
    networks = (
        a_network("shop_back", "shop", Internal=True),
        a_network("outer"),
        a_network("inner", Internal=True),
    )
    attached = {"Networks": [{"Target": each["Id"]} for each in networks]}
    service = a_listed_service("shop_web", "shop", template=attached)
    found = loaded(written(SwarmSnapshot((service,), networks=networks))).networks
    assert {each.name: (each.external, each.internal) for each in found} == {
        "shop_back": (False, True),
        "outer": (True, False),
        "inner": (False, True),
    }


def test_an_encrypted_network_keeps_its_option() -> None:
    """Nothing that protects is dropped in silence."""
    network = a_network("shop_default", "shop", Options={"encrypted": ""})
    files = written(SwarmSnapshot((a_listed_service("shop_web", "shop"),), networks=(network,)))
    found = load(LoadRequest((PATH,)), Files(files))
    assert isinstance(found, Loaded)
    assert found.project.networks[0].driver_opts == (("encrypted", "true"),)


def test_standalone_services_keep_their_names_and_networks() -> None:
    """Each keeps its name, and reaches the others only where they share a network."""
    services = (
        a_listed_service("one"),
        a_listed_service("two", template={"Networks": [{"Target": "host"}]}),
        a_listed_service("three", template={"Networks": [{"Target": "outer"}]}),
    )
    project = loaded(written(SwarmSnapshot(services, networks=(a_network("outer"),))))
    assert project.name == "no-stack"
    networks = {
        each.name: [attached.network for attached in each.task.networks]
        for each in project.services
    }
    assert networks == {"one": ["one-alone"], "two": [], "three": ["outer"]}


def test_a_finished_service_is_exported_under_an_inactive_profile() -> None:
    """It is in the file all the same."""
    files = written(SHOP, "db")
    assert [each.name for each in loaded(files).services] == ["web"]
    assert files.compose_file["services"]["db"]["profiles"] == ["ended"]


def test_node_constraints_are_rewritten_to_dray_node_names() -> None:
    """In constraints on ids and host names; others stay."""
    told = ["node.id==ID-N2", "node.hostname != n3", "node.labels.disk == ssd"]
    service = a_listed_service("shop_web", "shop", template={"Placement": {"Constraints": told}})
    listing = replace(SHOP, services=(service,), tasks=())
    (found,) = loaded(written(listing)).services
    assert [(each.key, each.value) for each in found.placement.constraints] == [
        ("node.hostname", "n2"),
        ("node.hostname", "n3"),
        ("node.labels.disk", "ssd"),
    ]
