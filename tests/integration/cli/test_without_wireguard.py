"""`dray init` on a host that cannot encrypt."""

from __future__ import annotations

import pytest

from tests.e2e.hosts import machines


@pytest.mark.timeout(300)
def test_init_without_wireguard_succeeds_with_a_warning(lab_factory):
    """A script for an earlier release does not install `wg`; it gets a cluster and a warning."""
    lab = lab_factory(1)
    host = lab.host(1)
    host.exec(["mount", "--bind", "/dev/null", "/usr/bin/wg"])
    with machines(lab) as cluster:
        init = ("init", "--advertise", host.address)
        assert "--no-encryption" in cluster.dray(host, *init, "--encryption", check=False)
        assert not host.outside_path("/etc/dray/node.toml").exists()
        warning = cluster.dray(host, *init, check=False).partition("node       ready")[2]
        for text in (
            "NOT ENCRYPTED",
            "apt install wireguard-tools",
            "dray cluster network encrypt\n",
            "dray cluster network encrypt --off",
        ):
            assert text in warning
        assert [node["condition"] for node in cluster.json(host, "node", "ls")] == ["ready"]
