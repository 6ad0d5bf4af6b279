"""Sets up new machines over real ssh, through the failures that users meet.

The machines are those of `./dev.sh machines --contained`, and the command runs as on macOS. The
tests share them and build one cluster, so they run in order. `DRAY_TEST_BUNDLE` names a bundle;
without it one is built.
"""

from __future__ import annotations

import os
import shlex
import subprocess

import yaml

from tests.lab.wait import wait_for
from tests.upstream import ssh_hosts
from tests.upstream.ssh_hosts import DRAY, N1, N2, N3, N4
from tests.vms.cluster import LAPTOP
from tests.vms.root_filesystem import RESTORE_PYTHON

pytestmark, world = ssh_hosts.MARKS, ssh_hosts.world

INSTALLED = "ls -d /opt/dray/* /opt/.dray* /etc/dray /usr/sbin/dockerd 2>/dev/null || true"
PASSWORD = "correct horse $1"
# Reads the arguments of all processes of a machine until it is stopped.
WATCH_ARGUMENTS = "while sleep 0.1; do cat /proc/[0-9]*/cmdline | grep -ao 'DRAY-1-[A-Z2-7]'; done"


def test_init_with_a_damaged_bundle_or_without_yes_installs_nothing(world):
    """Both are found before the first package is installed."""
    (bundle,) = LAPTOP.glob("dist/*")
    (LAPTOP / "damaged").write_bytes(bundle.read_bytes()[:-1000])
    assert "damaged" in world.dray(f"init --yes --bundle damaged {N1}", 1)
    assert "add --yes" in world.dray(f"init {N1}", 2)
    assert not world.on(1, INSTALLED)


def test_init_resumes_after_dropped_connections(world):
    """Packages and a cluster are finished without the client; a partial upload is removed."""
    init = f"init --yes --range 10.64.0.0/16 {N1}"
    assert "connection was lost" in world.disconnect_after(init, 1, "installing")
    assert not world.on(1, "flock /run/dray-setup.lock dpkg --audit")
    assert world.on(1, INSTALLED) == "/usr/sbin/dockerd"
    # A slow link, so that the upload is cut off in its middle.
    world.machines.outside("tc qdisc add dev n1 root tbf rate 80mbit burst 1m latency 100ms")
    assert "connection was lost" in world.disconnect_after(init, 1, "uploading")
    world.machines.outside("tc qdisc del dev n1 root")
    wait_for(lambda: world.on(1, INSTALLED) == "/usr/sbin/dockerd", "the upload is removed")
    assert "connection was lost" in world.disconnect_after(init, 1, "etcd ")
    world.on(1, "flock /run/dray-setup.lock true")
    assert "logged in as admin" in world.dray(init)
    assert world.list_nodes() == {"n1": "manager"}
    assert "10.64.0." in world.on(1, "ip -4 address")
    assert "worker_token" in world.dray(f"init --yes --format json {N1}")


def test_node_add_reports_all_preflight_failures_and_installs_nothing(world):
    """The healthy host is not changed either."""
    world.on(2, "useradd -m ann && cp -r ~/.ssh ~ann && chown -R ann ~ann && usermod -p '*' ann")
    world.on(3, "mount -t tmpfs -o size=100m tmpfs /opt")
    world.on(3, "mv /etc/os-release /root; echo 'ID=rocky; ID_LIKE=rhel' >/etc/os-release")
    output = world.dray(f"node add --yes ann@192.0.2.2 {N3} {N4} root@192.0.2.9", 1)
    world.on(3, "umount /opt; mv /root/os-release /etc")
    for problem in ("sudo is not installed", "/opt has 0.1 GB", "rocky has no", "cannot log in"):
        assert problem in output
    world.on(3, "printf '#!/bin/sh\nexec setarch i686 /bin/uname $1' >/usr/local/bin/uname")
    world.on(3, "chmod +x /usr/local/bin/uname")
    known = (LAPTOP / "known_hosts").read_text()
    wrong = f"192.0.2.2 {(LAPTOP.parent / 'key.pub').read_text()}"
    (LAPTOP / "known_hosts").write_text(known.replace("192.0.2.2,", "") + wrong)
    output = world.dray(f"node add --yes {N2} {N3} {N4}", 1)
    (LAPTOP / "known_hosts").write_text(known)
    world.on(3, "rm /usr/local/bin/uname")
    assert "host key is not the known one" in output
    assert "i686" in output
    assert not any(world.on(number, INSTALLED) for number in (2, 3, 4))


def test_setup_works_with_sudo_password_jump_host_and_locked_apt(world):
    """The first node's firewall admits the new one, and no process shows a token."""
    world.on(2, f"apt-get update; apt-get install -y sudo; echo 'ann:{PASSWORD}' | chpasswd")
    world.on(2, "usermod -aG sudo ann")
    with (LAPTOP / "ssh_config").open("a") as file:
        file.write(f"Host second\nHostName 192.0.2.2\nUser ann\nProxyJump {N1}\n")
    assert "on a terminal" in world.dray("node add --yes second", 1)
    # apt holds its lock while it waits for an answer.
    world.on(2, "systemd-run -u lock sh -c 'sleep 1h | apt-get install curl'")
    command = shlex.quote(f"{DRAY} node add second")
    world.on(2, f"systemd-run -u watch sh -c {shlex.quote(f'{WATCH_ARGUMENTS} >/run/tokens')}")
    terminal = ["ip", "netns", "exec", "dray-machines", "script", "-qec", *shlex.split(command)]
    environment = {"PATH": f"{LAPTOP}/bin:{os.environ['PATH']}", "HOME": str(LAPTOP)}
    answers = {"sudo's password on second: ": PASSWORD, "[y/N] ": "y"}
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with (
        subprocess.Popen([*terminal, os.devnull], cwd=LAPTOP, env=environment, **pipes) as process,
    ):
        output = ""
        while character := process.stdout.read(1):
            output += character
            for prompt in filter(output.endswith, answers):
                print(answers[prompt], file=process.stdin, flush=True)
            if output.endswith("waiting for another program"):
                world.on(2, "systemctl stop lock")
    print(output)
    assert process.returncode == 0
    assert "waiting for another program" in output
    assert PASSWORD not in output
    assert not world.on(2, "systemctl stop watch; cat /run/tokens")
    assert "192.0.2.2" in world.on(1, "ufw status")
    assert world.list_nodes() == {"n1": "manager", "n2": "worker"}


def test_cloud_init_user_data_passes_the_schema_check_and_joins_a_host(world):
    """Only cloud-init's schema check runs; the test carries out the two modules."""
    (bundle,) = LAPTOP.glob("dist/*")
    url = f"http://127.0.0.1:8000/{bundle.name}"
    world.dray(f"node add --cloud-init --bundle-url {url} >user-data")
    user_data = (LAPTOP / "user-data").read_text()
    world.on(4, f"{RESTORE_PYTHON}; mkdir -p /etc/cloud; touch /etc/cloud/cloud-init.disabled")
    world.on(4, "apt-get update; apt-get install -y --no-install-recommends cloud-init")
    world.on(4, f"printf %s {shlex.quote(user_data)} >user-data")
    assert "Valid schema" in world.on(4, "cloud-init schema -c user-data")
    document = yaml.safe_load(user_data)
    ((file,), (command,)) = document["write_files"], document["runcmd"]
    world.on(4, f"printf %s {shlex.quote(file['content'])} >{file['path']}")
    world.on(4, f"mkdir /srv/www; echo other >/srv/www/{bundle.name}")
    world.on(4, "systemd-run python3 -m http.server -b 127.0.0.1 -d /srv/www")
    assert "its SHA-256 is not" in world.on(4, f"! {shlex.join(command)}")
    assert world.on(4, INSTALLED) == "/usr/sbin/dockerd"
    world.machines.outside(f"ssh {N4} 'cat >/srv/www/{bundle.name}' <{bundle}")
    world.on(1, "ufw allow from 192.0.2.4")
    print(world.on(4, shlex.join(command)))
    assert world.list_nodes()["n4"] == "worker"


def test_a_worker_behind_nat_is_added_over_ssh(world):
    """Only the managers open ports for it, and to everyone."""
    world.on(4, "dray leave --yes")
    world.on(4, "ufw allow ssh && ufw --force enable")
    world.on(1, "ufw delete allow from 192.0.2.4")
    assert "inside WireGuard" in world.dray(f"node add --yes --behind-nat {N4}")
    assert world.list_nodes()["n4"] == "worker"
    assert "192.0.2.4" not in world.on(1, "ufw status")


def test_init_and_node_add_refuse_a_host_that_belongs_to_another_cluster(world):
    """Neither by `dray init` of another user, nor by `dray node add`."""
    # As in a cloud, the address that ssh uses is on no interface of the host.
    translate = world.machines.outside(
        "ip route add 198.51.100.3 dev machines\n"
        "nft 'table ip cloud { chain out { type nat hook output priority -100; "
        "ip daddr 198.51.100.3 dnat to 192.0.2.3; }; }'\n"
        "printf 'Host 198.51.100.3\\nHostKeyAlias 192.0.2.3\\n' >>ssh_config"
    )
    assert translate.returncode == 0, translate.stdout
    assert "for another cluster" in world.dray("init --context 192.0.2.1 root@198.51.100.3", 1)
    assert "address    192.0.2.3 " in world.dray("init --context other root@198.51.100.3")
    world.dray("context use 192.0.2.1")
    world.dray("context rm other")
    assert "belongs to a cluster already" in world.dray(f"init {N3}", 1)
    assert "belongs to another cluster" in world.dray(f"node add --yes {N3}", 1)
    world.on(3, "dray leave --force")


def test_a_firewalld_host_joins_and_a_worker_is_promoted(world):
    """A host that has left another cluster joins; a worker that is named again is promoted."""
    world.on(3, f"{RESTORE_PYTHON}; apt-get install -y --no-install-recommends firewalld")
    world.on(3, "systemctl start firewalld; firewall-cmd --state")
    world.on(3, "systemctl restart docker")  # it puts its bridges in a zone if it finds firewalld
    world.dray(f"node add --yes --manager {N2} {N3}")
    assert [world.list_nodes()[name] for name in ("n2", "n3")] == ["manager"] * 2
    for scope in ("", "--permanent"):
        assert "192.0.2.2" in world.on(3, f"firewall-cmd {scope} --list-rich-rules")
    assert "uploading" not in world.dray(f"node add --yes --manager {N2} {N3}")
