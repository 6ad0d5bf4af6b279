"""A cluster comes back from the backups that an earlier commit made."""

from __future__ import annotations

import shutil

import pytest

from tests.compatibility.mixed_cluster import ROOT
from tests.e2e.hosts import machines
from tests.lab.wait import wait_for

ARCHIVES = sorted(ROOT.glob("tests/compatibility/format_*/host.tar.gz"))


@pytest.mark.timeout(600)
@pytest.mark.parametrize("archive", ARCHIVES, ids=lambda path: path.parent.name)
def test_a_cluster_and_its_volume_are_restored_on_a_new_host(archive, lab_factory):
    """The state and the data come from the restic repository, then the data from a file."""
    lab = lab_factory(1)
    (host,) = lab.hosts
    shutil.unpack_archive(archive, host.outside_path("/var/lib"), filter="data")
    with machines(lab) as made:

        def dray(command):
            return made.dray(host, *command.split())

        def wait_for_data():
            read = ("exec", "shop/db", "cat", "/data/link", "/run/secrets/password")
            wait_for(
                lambda: made.dray(host, *read, check=False) == "kept\nsecret\n",
                "the service has its data and its secret",
                deadline_s=90.0,
            )

        dray(
            "cluster restore-state --from /var/lib/backups/restic "
            f"--passphrase-file /var/lib/backups/passphrase --address {host.address}"
        )
        dray(f"init --advertise {host.address}")
        dray("node rm --force old")
        dray("volume restore shop --at latest --yes")
        wait_for_data()

        dray("exec shop/db rm /data/word")
        dray("stop shop/db")
        dray("volume restore /var/lib/backups/data.tar shop/data --yes")
        dray("start shop/db")
        wait_for_data()
