"""A node of a cluster without certificates keeps its identity until it has rejoined."""

from __future__ import annotations

import argparse
import io
from pathlib import Path

import pytest

from dray.addresses import HostPort
from dray.cli.base.context import Context
from dray.cli.base.settings import CliSettings
from dray.cli.commands.join import prepare_host_setup
from dray.host.layout import HostLayout
from dray.host.membership import LegacyNode, read_legacy_node
from dray.model import ClusterRecord
from dray.node.agent.core.identity import NodeConfig
from dray.node.agent.disk.data_directory import DataDirectory
from dray.utils.atomic_files import write_file
from tests.support.builders import CLUSTER_ID, a_node

FORMER = LegacyNode("n1", "192.0.2.1", "unix:///run/docker.sock", (), Path("/var/lib/dray/node"))


@pytest.mark.parametrize(
    ("unfinished", "is_former"), [("", False), ("dray secure\n", True), ("dray join\n", False)]
)
def test_a_node_with_a_certificate_is_legacy_while_dray_secure_is_unfinished(
    tmp_path: Path, unfinished: str, is_former: bool
) -> None:
    """The node has the cluster's certificate by then, and only a file tells what is left to do."""
    layout = HostLayout(tmp_path)
    own = layout.node_tls_files
    for path in (own.cert, own.key, own.ca, layout.node_settings_file):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text("")
    layout.node_settings_file.write_text(
        f'scheduler = ["192.0.2.1:7400"]\nname = "n1"\nadvertise = "192.0.2.1"\n'
        f'tls_cert = "{own.cert}"\ntls_key = "{own.key}"\ntls_ca = "{own.ca}"\n'
        f'data_dir = "{layout.node_data_directory}"\n'
    )
    layout.node_data_directory.mkdir()
    DataDirectory(layout.node_data_directory).write_config(
        NodeConfig(ClusterRecord(CLUSTER_ID), a_node(1))
    )
    if unfinished:
        write_file(layout.settings_directory / "unfinished", unfinished.encode())
    found = read_legacy_node(layout)
    assert (found is not None) is is_former
    if found is not None:
        assert (found.name, found.schedulers) == ("n1", (HostPort("192.0.2.1", 7400),))


@pytest.mark.parametrize(
    ("said", "place"),
    [
        ({}, ("n1", "192.0.2.1", "unix:///run/docker.sock")),
        ({"advertise": "192.0.2.9"}, ("n1", "192.0.2.9", "unix:///run/docker.sock")),
        ({"docker_host": "unix:///run/other"}, ("n1", "192.0.2.1", "unix:///run/other")),
        ({"name": "n7"}, ("n1", "192.0.2.1", "unix:///run/docker.sock")),
    ],
    ids=["nothing", "an address", "an engine", "a name"],
)
def test_flags_override_legacy_settings_except_the_name(
    said: dict[str, str], place: tuple[str, str, str]
) -> None:
    """But for the name: tasks and volumes are tied to the node that has it."""
    given = argparse.Namespace(**{"advertise": "", "name": "", "docker_host": "", **said})
    err = io.StringIO()
    _, found = prepare_host_setup(given, Context(CliSettings(), io.StringIO(), err), FORMER)
    assert (found.name, found.address, found.docker_host) == place
    assert ("stays n1" in err.getvalue()) is ("name" in said)
