"""Missing host requirements are reported with their fixes."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.host.core.preflight import (
    EncryptionNeed,
    EngineFacts,
    EngineState,
    HostFacts,
    InitSystem,
    KernelFacts,
    SetupPlan,
    report,
)
from dray.host.core.requirements import check_requirements
from dray.machine.core.capabilities import Use, list_programs
from dray.machine.core.ranges import HostRoute

PROGRAMS = list_programs(Use.NETWORK, Use.MANAGER)
PLAN = SetupPlan(
    "192.0.2.1",
    required_programs=PROGRAMS,
    required_ports=("7400/tcp", "7401/udp"),
    cluster_cidrs=("10.192.0.0/11", "10.224.0.0/16"),
    dray_interface_names=frozenset({"dray0"}),
)
MACHINE = HostFacts(
    os_ids=("debian",),
    services=InitSystem.SYSTEMD,
    programs=frozenset({*PROGRAMS, "dockerd"}),
    etcd_version="3.4.23",
    engine=EngineFacts(EngineState.RESPONDING),
    addresses=("127.0.0.1", "192.0.2.1"),
    routes=(HostRoute("default", "eth0", False), HostRoute("192.0.2.0/24", "eth0")),
    free_bytes=10**11,
    is_clock_synchronized=True,
    closed={"ufw": ()},
)
BARE = replace(
    MACHINE, programs=frozenset(), engine=EngineFacts(EngineState.UNREACHABLE, "no answer")
)


def said(machine: HostFacts, plan: SetupPlan = PLAN) -> str:
    """Return the report."""
    return report(check_requirements(machine, plan))


def test_a_suitable_host_has_no_findings() -> None:
    """Nothing is said of it."""
    assert said(MACHINE) == ""


@pytest.mark.parametrize(
    ("ids", "command"),
    [
        (
            ("ubuntu", "debian"),
            "apt update && apt install iproute2 iptables kmod nftables etcd-server "
            "docker.io && systemctl disable --now etcd",
        ),
        (
            ("fedora",),
            "dnf install iproute iptables-nft kmod nftables etcd moby-engine "
            "&& systemctl enable --now docker",
        ),
        (
            ("rocky", "rhel", "centos", "fedora"),
            "dnf install iproute iptables-nft kmod nftables",
        ),
        (
            ("amzn", "fedora"),
            "dnf install iproute iptables-nft kmod nftables docker "
            "&& systemctl enable --now docker",
        ),
        (
            ("manjaro", "arch"),
            "pacman -S iproute2 iptables kmod nftables etcd docker "
            "&& systemctl enable --now docker",
        ),
        (
            ("opensuse-leap", "suse", "opensuse"),
            "zypper install iproute2 iptables kmod nftables etcd docker "
            "&& systemctl enable --now docker",
        ),
    ],
    ids=lambda value: value[0] if isinstance(value, tuple) else "",
)
def test_missing_programs_get_one_install_command_for_the_distribution(
    ids: tuple[str, ...], command: str
) -> None:
    """With the names of this distribution, after a line for each program."""
    lines = said(replace(BARE, os_ids=ids)).splitlines()
    assert lines[-2:] == ["install what is missing:", f"  {command}"]
    assert "problem  the program nft is missing" in lines
    assert len(lines) == len(PROGRAMS) + 1 + 2


def test_alpine_gets_openrc_commands() -> None:
    """Alpine starts services with OpenRC."""
    alpine = replace(BARE, os_ids=("alpine",), services=InitSystem.OPENRC)
    assert said(alpine).endswith("etcd docker && rc-update add docker && rc-service docker start")


def test_missing_programs_are_named_on_an_unknown_distribution() -> None:
    """What is missing is named, and where it is found if packages of it are rare."""
    lines = said(replace(BARE, os_ids=())).splitlines()
    assert "problem  the program ip is missing" in lines
    assert lines[-1].startswith("problem  the Docker Engine is not installed (see https://docs.")


SINGLE_PROBLEMS = [
    (replace(MACHINE, is_root=False), "problem  this needs root"),
    (
        replace(MACHINE, cluster_files=("/etc/dray/node.toml",)),
        "problem  this host belongs to a cluster already (/etc/dray/node.toml exists): dray leave",
    ),
    (replace(MACHINE, etcd_version="3.3.25"), "problem  etcd 3.3.25 is too old"),
    (
        replace(MACHINE, missing_requirements=("psutil>=7.0",), python="/opt/dray/bin/python"),
        "problem  this installation of dray lacks Python packages that its daemons need: "
        "/opt/dray/bin/python -m pip install 'psutil>=7.0'",
    ),
    (
        replace(MACHINE, engine=EngineFacts(EngineState.UNREACHABLE, "no Docker Engine answers")),
        "problem  no Docker Engine answers: systemctl enable --now docker",
    ),
    (
        replace(
            MACHINE, engine=EngineFacts(EngineState.TIMED_OUT, "it does not answer within 5 s")
        ),
        "problem  it does not answer within 5 s: systemctl restart docker",
    ),
    (
        replace(MACHINE, engine=EngineFacts(EngineState.INCOMPATIBLE, "it is too old")),
        "problem  it is too old",
    ),
    (
        replace(
            MACHINE, engine=EngineFacts(EngineState.RESPONDING, docker_info={"BuildahVersion": "1"})
        ),
        "problem  Podman responds instead of the Docker Engine",
    ),
    (
        replace(
            MACHINE,
            engine=EngineFacts(
                EngineState.RESPONDING, docker_info={"SecurityOptions": ["name=rootless"]}
            ),
        ),
        "problem  the Docker Engine runs rootless",
    ),
    (
        replace(
            MACHINE,
            engine=EngineFacts(EngineState.RESPONDING, restart_risks=(("it ends", "keep it"),)),
        ),
        "warning  it ends: keep it",
    ),
    (
        replace(MACHINE, kernel=KernelFacts("6.1", probe_error="Operation not permitted")),
        "problem  root cannot set up networks on this host, as in an unprivileged "
        "container: Operation",
    ),
    (
        replace(MACHINE, kernel=KernelFacts("6.1", ("VXLAN (Unknown device type)", "bridges"))),
        "problem  the kernel 6.1 lacks VXLAN (Unknown device type), bridges",
    ),
    (
        replace(MACHINE, kernel=KernelFacts("6.1", ("VXLAN",), has_missing_module_directory=True)),
        "problem  the kernel 6.1 lacks VXLAN: its modules are no longer on the disk, as "
        "after an upgrade of the kernel: reboot",
    ),
    (replace(MACHINE, free_bytes=10**8), "problem  /var/lib/dray has 0.1 GB of free disk"),
    (replace(MACHINE, free_bytes=2 * 10**9), "warning  /var/lib/dray has 2.0 GB of free disk"),
    (
        replace(MACHINE, is_clock_synchronized=False, has_time_service=True),
        "warning  the clock is not synchronised; certificates fail when the clocks of "
        "nodes disagree: timedatectl set-ntp true",
    ),
]


@pytest.mark.parametrize(("machine", "line"), SINGLE_PROBLEMS)
def test_a_single_problem_is_one_line_with_its_fix(machine: HostFacts, line: str) -> None:
    """It is said in one line, with the command that mends it if there is one."""
    (found,) = said(machine).splitlines()
    assert found.startswith(line)


def test_the_install_command_includes_kernel_module_and_chrony_packages() -> None:
    """The kernel's missing modules and a time service are in the same command."""
    machine = replace(
        MACHINE,
        os_ids=("ubuntu", "debian"),
        kernel=KernelFacts("6.8.0-9-raspi", ("VXLAN",)),
        is_clock_synchronized=False,
    )
    command = "apt update && apt install linux-modules-extra-6.8.0-9-raspi chrony"
    assert said(machine).endswith(f"\n  {command}")


def test_rhel_10_gets_the_extra_modules_of_its_running_kernel() -> None:
    """Its cloud images lack the package that has br_netfilter."""
    kernel = KernelFacts("6.12.0-55.el10_0.x86_64", ("the module br_netfilter",))
    machine = replace(MACHINE, os_ids=("rocky", "rhel", "centos", "fedora"), kernel=kernel)
    assert "dnf install kernel-modules-extra-6.12.0-55.el10_0.x86_64" in said(machine)


def test_a_resumed_setup_ignores_files_and_ports_of_its_first_attempt() -> None:
    """After a failure neither the files nor the daemons of the first try are in the way."""
    machine = replace(
        MACHINE,
        cluster_files=("/etc/dray/node.toml",),
        holders={"7400/tcp": "dray scheduler run (process 7)", "7401/udp": "nginx (process 8)"},
        own_ports=frozenset({"7400/tcp"}),
    )
    assert said(machine, replace(PLAN, is_resuming_setup=True)) == (
        "problem  port 7401/udp is in use by nginx (process 8), and dray needs it"
    )
    other = replace(machine, cluster_files=())  # a daemon that somebody started by hand
    assert "port 7400/tcp is in use by dray scheduler run (process 7)" in said(other)


SELINUX = {"SecurityOptions": ["name=seccomp,profile=builtin", "name=selinux"]}


@pytest.mark.parametrize(
    ("info", "is_enforcing", "start"),
    [
        (
            {"DockerRootDir": "/var/snap/docker/common/var-lib-docker"},
            False,
            "problem  the Docker Engine is a snap",
        ),
        (
            {"DockerRootDir": "/mnt/docker", "OperatingSystem": "Ubuntu Core 24"},
            False,
            "problem  the Docker Engine is a snap",
        ),
        (SELINUX, True, "problem  the Docker Engine confines containers with SELinux"),
        (SELINUX, False, "warning  the Docker Engine confines containers with SELinux"),
        ({"OperatingSystem": "Ubuntu 24.04.1 LTS", "SecurityOptions": ["name=apparmor"]}, True, ""),
    ],
    ids=["snap", "moved-snap", "enforcing", "permissive", "unlabelled"],
)
def test_a_snap_or_selinux_engine_blocks_joining_but_not_a_resumed_setup(
    info: dict[str, object], is_enforcing: bool, start: str
) -> None:
    """They keep a host from becoming a node, but never a node from recovering."""
    engine = EngineFacts(EngineState.RESPONDING, docker_info=info)
    host = replace(MACHINE, engine=engine, is_selinux_enforcing=is_enforcing)
    assert said(host).startswith(start)
    assert bool(said(host)) is bool(start)
    member = replace(host, cluster_files=("/etc/dray/node.toml",))
    assert "problem" not in said(member, replace(PLAN, is_resuming_setup=True))


WITH_WG = replace(MACHINE, programs=MACHINE.programs | {"wg"})
OLD_KERNEL = KernelFacts("5.4", lacks_wireguard=True)
WITH_WIREGUARD_GO = replace(
    WITH_WG, programs=WITH_WG.programs | {"wireguard-go"}, kernel=OLD_KERNEL
)


def check_for_encryption(machine: HostFacts, need: EncryptionNeed):
    """Return the findings of a host that would listen on one of WireGuard's ports."""
    return check_requirements(machine, replace(PLAN, required_ports=("7409/udp",), encryption=need))


@pytest.mark.parametrize("need", [EncryptionNeed.PREFERRED, EncryptionNeed.REQUIRED])
@pytest.mark.parametrize(
    ("machine", "text"),
    [
        (MACHINE, "apt install wireguard-tools"),
        (replace(MACHINE, os_ids=("fedora",)), "dnf install wireguard-tools"),
        (replace(WITH_WG, kernel=OLD_KERNEL), "apt install wireguard-go"),
        (replace(WITH_WG, kernel=OLD_KERNEL, os_ids=("rhel",)), "wireguard.com/install"),
        (replace(WITH_WIREGUARD_GO, kernel=replace(OLD_KERNEL, lacks_tun=True)), "modprobe tun"),
        (replace(WITH_WG, holders={"7409/udp": "vpn (process 7)"}), "in use by vpn"),
    ],
)
def test_missing_wireguard_is_fatal_only_if_encryption_is_required(
    machine: HostFacts, text: str, need: EncryptionNeed
) -> None:
    """It is refused only if encryption is required, and is told the fix either way."""
    [finding] = check_for_encryption(machine, need)
    assert finding.prevents_encryption
    assert finding.is_fatal == (need is EncryptionNeed.REQUIRED)
    assert text in report([finding])
    assert said(machine) == ""


@pytest.mark.parametrize("machine", [WITH_WG, WITH_WIREGUARD_GO])
def test_kernel_or_userspace_wireguard_satisfies_the_check(machine: HostFacts) -> None:
    """The kernel's module and wireguard-go both do."""
    assert check_for_encryption(machine, EncryptionNeed.REQUIRED) == ()


@pytest.mark.parametrize(
    ("closed", "need", "prevents"),
    [
        (("7409/udp",), EncryptionNeed.PREFERRED, True),
        (("7409/udp",), EncryptionNeed.REQUIRED, False),
        (("4790/udp", "7409/udp"), EncryptionNeed.PREFERRED, False),
    ],
)
def test_a_closed_wireguard_port_is_a_warning_and_not_fatal(closed, need, prevents) -> None:
    """The nodes of an older script must still be able to join; a closed firewall says nothing."""
    [finding] = check_for_encryption(replace(WITH_WG, closed={"ufw": closed}), need)
    assert (finding.prevents_encryption, finding.is_fatal) == (prevents, False)
    assert "7409" in finding.fix_command
