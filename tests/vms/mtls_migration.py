"""Does a cluster with an etcd of its own hold on real machines while it gets certificates?

And afterwards: do new addresses, the daily backup and its restoration? As the documents say.
"""

from __future__ import annotations

import re
import textwrap
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Final

from tests.vms.cluster import Machines
from tests.vms.machine import Machine
from tests.vms.network import address
from tests.vms.readme_steps import on_machine, tokens
from tests.vms.shared_steps import STILL_GOES_ON, Story, Transcript, expect

__all__ = ["Moves"]

TOP: Final = Path(__file__).parents[2]
# What the README said before `dray init` ran etcd.
ETCD: Final = """systemctl stop etcd; rm -rf /var/lib/etcd/default
cp -r packaging/systemd/etcd.service.d /etc/systemd/system/
cat >>/etc/default/etcd <<'END'
ETCD_NAME=n1
ETCD_LISTEN_PEER_URLS=http://192.0.2.1:2380
ETCD_LISTEN_CLIENT_URLS=http://192.0.2.1:2379,http://127.0.0.1:2379
ETCD_INITIAL_ADVERTISE_PEER_URLS=http://192.0.2.1:2380
ETCD_ADVERTISE_CLIENT_URLS=http://192.0.2.1:2379
ETCD_INITIAL_CLUSTER=n1=http://192.0.2.1:2380,n2=http://192.0.2.2:2380,n3=http://192.0.2.3:2380
END
echo '{"live-restore": true}' >/etc/docker/daemon.json && systemctl reload docker
systemctl daemon-reload
systemctl -q enable docker etcd
systemctl --no-block start etcd"""
URLS: Final = "http://192.0.2.1:2379,http://192.0.2.2:2379,http://192.0.2.3:2379"
PROJECT: Final = """cat >compose.yaml <<'END'
name: shop
services:
  web:
    image: dray-test/web:1
    secrets: [password]
    deploy: {mode: global}
secrets:
  password: {environment: PASSWORD}
END
PASSWORD=correct-horse dray up -f compose.yaml"""
CONTAINERS: Final = (
    "docker ps -q --no-trunc | xargs -r docker inspect"
    " -f '{{.Name}} {{.State.StartedAt}} restarts={{.RestartCount}}' | sort"
)
NEW_ADDRESS: Final = 10  # more than the old one
SAID: Final = "/root/said"
FIRST_BACKUP_S: Final = 900.0
MORE_S: Final = 60.0  # a scheduler looks once a minute
START: Final = """systemctl start dray-etcd dray-scheduler
until dray status >/dev/null 2>&1; do sleep 1; done"""
BACKUPS: Final = "/var/lib/dray/manager/backups"


class Moves(Story):
    """The steps, each checked."""

    def __init__(self, machines: Machines, transcript: Transcript) -> None:
        """Take machines that are up."""
        super().__init__(machines, transcript)
        hosts = ",".join(machine.address for machine in machines.all)
        self._plain = f"export DRAY_HOST={hosts} DRAY_INSECURE=1\n"

    def steps(self) -> Mapping[str, Callable[[], None]]:
        """Return all steps by name, in order; one that does not hold raises `LabError`."""
        return {
            "new": self._say_what_they_are,
            "images": self._load_images,
            "etcd": self._set_up_etcd,
            "daemons": self._set_up_daemons,
            "secure": self._secure,
            "reboot": self._reboot_all,
            "readdress": self._move_one,
            "readdress-all": self._move_all,
            "backup": self._wait_for_backup,
            "restore": self._restore,
        }

    # ---- an etcd of one's own --------------------------------------------------------------------

    def _set_up_etcd(self) -> None:
        self._out.say("an etcd on each machine, without certificates")
        self._on_each(
            "ufw allow proto tcp from 192.0.2.0/24 to any port 2379:2380,7400:7401\n"
            "ufw allow proto udp from 192.0.2.0/24 to any port 4790,7401"
        )
        self._on_all(ETCD)
        self._type(self._machines.all[0], f"dray init --insecure --etcd {self._present(URLS)}")

    def _set_up_daemons(self) -> None:
        page = (TOP / "docs/guides/external-etcd.md").read_text()
        (script,) = re.findall(r"^   ```sh\n(   mkdir.*?)^   ```", page, re.MULTILINE | re.DOTALL)
        self._out.say("a scheduler and a node on each, as docs/guides/external-etcd.md says")
        self._on_all(textwrap.dedent(script))
        self._wait("all nodes are ready", self._is_ready)
        self._outside(PROJECT, may_end_with=STILL_GOES_ON)
        self._wait("all of it runs", self._is_whole)

    # ---- certificates ----------------------------------------------------------------------------

    def _secure(self) -> None:
        before = self._containers()
        self._on_each("ufw allow proto tcp from 192.0.2.0/24 to any port 7404:7405")
        self._out.say("one command gives the cluster certificates")
        self._type(self._machines.all[0], "dray secure")
        self._log_in(self._machines.all[0])
        self._wait("all nodes are ready", self._is_ready)
        expect(self._containers() == before, "containers were restarted")
        self._on_each("systemctl disable -q --now etcd && rm -r /var/lib/etcd/default")
        failed = self._on_each("systemctl --failed --no-legend --plain")
        expect(not any(failed), "units have failed")
        self._outside("dray status")

    def _log_in(self, manager: Machine) -> None:
        self._plain = ""
        said = self._type(manager, "dray user add ann --role admin")
        self._outside(f"dray login {manager.address} --token {tokens(said)[-1]}")

    # ---- new addresses ---------------------------------------------------------------------------

    def _move_one(self) -> None:
        self._out.say("the last machine gets a new address")
        before, last = self._containers(), self._machines.all[-1]
        self._at_new_address(last, "dray readdress")
        self._expect_moved(before)

    def _move_all(self) -> None:
        self._out.say("all machines get new addresses")
        before, (first, *others) = self._containers(), self._machines.all
        self._at_new_address(first, "dray readdress --alone --yes", *others)
        for machine in others:
            self._type(machine, f"dray readdress {first.address}", is_for_all=True)
        name = "$(dray context ls | awk '$2 == \"*\" {print $1}')"
        self._outside(f"dray --context {name} --host {first.address} context renew")
        self._expect_moved(before)

    def _expect_moved(self, before: list[str]) -> None:
        self._wait("all nodes are ready", self._is_ready)
        expect(self._containers() == before, "containers were restarted")
        self._outside("dray node ls && dray status")

    def _at_new_address(self, typed_on: Machine, command: str, *others: Machine) -> None:
        """Give machines new addresses, and type a command on the first of them at once.

        As somebody at its screen does: a login would end with the old address.
        """
        for machine in (typed_on, *others):
            new = address(int(machine.address.rpartition(".")[2]) + NEW_ADDRESS)
            file = f"/etc/systemd/network/10-{machine.name}.network"
            script = f"sed -i s/{machine.address}/{new}/ {file}; networkctl reload"
            if machine is typed_on:
                script += f"; sleep 1; {command} >{SAID} 2>&1; echo ended with $? >>{SAID}"
            later = "systemd-run -q --on-active=1 --setenv=HOME=/root sh -c"
            self._type(machine, f"rm -f {SAID}; {later} '{script}'", is_for_all=True)
            machine.address = new
        self._machines.each(Machine.wait_until_up)
        said = self._type(
            typed_on, f"until grep -q '^ended with' {SAID}; do sleep 1; done; cat {SAID}"
        )
        expect("ended with 0\n" in said, "the command failed")

    # ---- backups ---------------------------------------------------------------------------------

    def _wait_for_backup(self) -> None:
        self._out.say("a manager saves the cluster by itself")
        self._machines.pass_by(FIRST_BACKUP_S + MORE_S)
        self._wait("there is a backup", lambda: any(self._backups()))
        self._on_each(f"journalctl -qu dray-scheduler -o cat | grep 'not* saved'; ls -l {BACKUPS}")

    def _backups(self) -> list[str]:
        find = f"find {BACKUPS} -name 'dray-*.backup' 2>/dev/null | sort"
        return [machine.run(find).stdout.strip() for machine in self._machines.all]

    def _restore(self) -> None:
        found = dict(zip(self._machines.all, self._backups(), strict=True))
        manager = next(machine for machine, files in found.items() if files)
        before = self._containers()
        self._out.say("a project is removed by mistake, and comes back from that backup")
        self._outside("dray down -p shop")
        self._on_each("systemctl stop dray-scheduler dray-etcd")
        self._type(
            manager,
            f"dray cluster restore-state {found[manager].splitlines()[-1]}",
            is_for_all=True,
        )
        self._type(manager, START, is_for_all=True)
        token = tokens(self._type(manager, "dray token --manager", is_for_all=True))[-1]
        for machine in self._machines.all:
            if machine is not manager:
                join = f"dray join {manager.address} --manager --token {token}"
                self._type(machine, join, is_for_all=True)
        self._wait("all nodes are ready", self._is_ready)
        self._wait("all of it runs", self._is_whole)
        self._outside("dray ls && dray status")
        expect(len(self._containers()) == len(before), "containers are missing")

    # ---- typing ----------------------------------------------------------------------------------

    def _on_all(self, script: str) -> None:
        """Type something on each, with its own name and address, and those of the others."""
        self._machines.each(
            lambda machine: self._type(
                machine, self._present(on_machine(script, machine.number)), is_for_all=True
            )
        )

    def _present(self, script: str) -> str:
        """Return lines that name three machines for those that there are."""
        for number in range(len(self._machines.all) + 1, 4):
            script = re.sub(rf",[a-z0-9=:/]*192\.0\.2\.{number}(:\d+)?", "", script)
        return script

    def _containers(self) -> list[str]:
        return self._on_each(CONTAINERS)

    def _outside(self, script: str, may_end_with: int = 0) -> str:
        return super()._outside(f"{self._plain}{script}", may_end_with)

    def _quietly(self, script: str) -> str:
        return super()._quietly(f"{self._plain}{script}")
