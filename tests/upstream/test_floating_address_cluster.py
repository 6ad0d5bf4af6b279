"""A floating address on a manager and a worker, driven through the command line."""

import os
import signal

import pytest

from tests.e2e.hosts import list_daemons, machines
from tests.lab.wait import wait_for

TIMEOUT_S = 120


def read_traces(host):
    """Return what floating addresses have left on a host."""
    script = "pgrep -of keepalive[d]; ip address | grep /32; nft -s list ruleset | grep floating"
    return host.exec(["sh", "-c", script], check=False).stdout


@pytest.mark.timeout(600)
def test_it_needs_no_leader_after_a_reboot_and_leaves_nothing_behind(lab_factory, tmp_path):
    """The worker boots while the only manager is off."""
    lab = lab_factory(2)
    manager, worker = lab.hosts
    address = f"{manager.address}0"
    access = {"XDG_CONFIG_HOME": str(tmp_path)}  # a reboot empties the default directory
    with machines(lab) as made:
        made.form(1, str(tmp_path))

        def change(*arguments):
            return made.dray(manager, "ingress", "address", *arguments, check=False, **access)

        assert "in use by the machine" in change("add", lab.switch_address)
        assert "not on the network" in change("add", "198.51.100.1")
        assert "is on host" in change("add", address)
        assert "is removed" in change("rm", address)
        assert not any(map(read_traces, lab.hosts))
        assert "is on host" in change("add", address)

        worker.power_off()
        manager.power_off()
        worker.boot()
        made.run(worker)
        wait_for(lambda: f"{address}/32" in read_traces(worker), "it is held", deadline_s=TIMEOUT_S)

        def is_reported():
            status = made.dray(manager, "ingress", "status", check=False, **access)
            return f"is on {worker.name}; {manager.name} can" in status

        before = read_traces(worker)
        for pid in list_daemons(worker, " node run"):
            os.kill(pid, signal.SIGKILL)
        manager.boot()
        made.run(manager)
        wait_for(is_reported, "both nodes have reported", deadline_s=TIMEOUT_S, poll_s=1)
        assert read_traces(worker) == before

        made.dray(worker, "leave", "--force", "--yes")
        assert not read_traces(worker)
        wait_for(lambda: f"{address}/32" in read_traces(manager), "it moves", deadline_s=TIMEOUT_S)
