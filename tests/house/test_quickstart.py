"""The README's quick start for three machines can be followed, and opens every port."""

from __future__ import annotations

import re

from dray.cluster.ports import API_PORT, PEER_PORT, STORE_PORT, TUNNEL_PORT, WIREGUARD_PORTS
from dray.node.settings import NodeSettings
from tests.house import tree
from tests.machines.quickstart import Where, one_machine, three_machines, tokens, with_token

README = (tree.TOP / "README.md").read_text()


def test_every_step_says_where_it_is_typed() -> None:
    """The cluster is made on the first machine, and used from outside at the end."""
    wheres = [step.where for step in three_machines(README)]
    assert wheres.index(Where.FIRST) < wheres.index(Where.OTHERS)
    assert wheres.index(Where.OUTSIDE) == len(wheres) - 1
    assert one_machine(README, "printf ").endswith("# or one of yours")


def test_a_printed_token_takes_the_place_that_is_left_open() -> None:
    """Two steps wait for one."""
    steps = [step for step in three_machines(README) if "DRAY-1-" in step.script]
    assert [step.where for step in steps] == [Where.OTHERS, Where.OUTSIDE]
    for step in steps:
        assert tokens(with_token(step.script, "DRAY-1-ABC")) == ["DRAY-1-ABC"]


def test_the_firewall_lets_all_ports_through() -> None:
    """Those that the programs listen on by default."""
    rules = re.findall(r"ufw allow proto (\w+) from \S+ to any port (\S+)", README)
    opened = dict(rules)
    gossip = NodeSettings.model_fields["gossip_port"].default
    udp = f"{TUNNEL_PORT},{gossip},{WIREGUARD_PORTS[0]}:{WIREGUARD_PORTS[-1]}"
    assert opened == {"tcp": f"{API_PORT}:{PEER_PORT}", "udp": udp}
    assert API_PORT < gossip < STORE_PORT < PEER_PORT


def test_there_is_one_way_to_install() -> None:
    """The README, the tutorial and the installation guide show the same commands."""
    install = [one_machine(README, "apt install "), one_machine(README, "python3 -m venv ")]
    pages = [
        (tree.TOP / "docs" / name).read_text() for name in ("tutorial.md", "guides/install.md")
    ]
    for text in (*pages, three_machines(README)[1].script):
        assert all(command in text for command in install)
