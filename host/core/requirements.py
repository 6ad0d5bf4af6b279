"""Checks a host's facts against dray's requirements, and returns all problems at once."""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Final

from dray.cluster.upgrade_rules import parse_release
from dray.host.core.network_requirements import check_network
from dray.host.core.preflight import (
    EncryptionNeed,
    EngineState,
    HostFacts,
    InitSystem,
    MissingPackage,
    PreflightFinding,
    SetupPlan,
)
from dray.machine.core.capabilities import CAPABILITIES, Use, find_gaps
from dray.machine.core.distributions import find_distribution

ETCD_VERSION_MIN: Final = (3, 4)
FREE_DISK_BYTES_MIN: Final = 10**9
FREE_DISK_BYTES_RECOMMENDED: Final = 5 * 10**9


def check_requirements(facts: HostFacts, plan: SetupPlan) -> tuple[PreflightFinding, ...]:
    """Return everything that is missing or wrong."""
    return (
        *_check_membership_and_root(facts, plan),
        *_check_required_programs(facts, plan),
        *_check_engine(facts),
        *_check_kernel(facts),
        *_check_wireguard(facts, plan),
        *check_network(facts, plan),
        *_check_free_disk_space(facts, plan),
        *_check_clock_sync(facts),
        *(
            PreflightFinding(gap.describe("this host"), is_fatal=False)
            for gap in find_gaps(facts.missing_capabilities, facts.os_ids, [Use.REPLICATION])
        ),
    )


def _check_membership_and_root(facts: HostFacts, plan: SetupPlan) -> Iterator[PreflightFinding]:
    if facts.cluster_files and not plan.is_resuming_setup:
        yield PreflightFinding(
            f"this host belongs to a cluster already ({facts.cluster_files[0]} exists)",
            "dray leave",
        )
    if not facts.is_root:
        yield PreflightFinding(
            "this needs root; without it not everything can be checked: use sudo"
        )


def _check_required_programs(facts: HostFacts, plan: SetupPlan) -> Iterator[PreflightFinding]:
    for program in plan.required_programs:
        if program not in facts.programs:
            yield _missing_program_finding(facts, program, f"the program {program} is missing")
    version = parse_release(facts.etcd_version)
    if version and version < ETCD_VERSION_MIN:
        oldest = ".".join(map(str, ETCD_VERSION_MIN))
        yield PreflightFinding(
            f"etcd {facts.etcd_version} is too old: dray needs {oldest} or later; "
            f"{CAPABILITIES['etcd'].get_advice(facts.os_ids)}"
        )
    if facts.missing_requirements:
        yield PreflightFinding(
            "this installation of dray lacks Python packages that its daemons need",
            shlex.join((facts.python, "-m", "pip", "install", *facts.missing_requirements)),
        )


def _missing_program_finding(
    facts: HostFacts, program: str, text: str, *, is_fatal: bool = True
) -> PreflightFinding:
    """Return the finding that a program is missing, with the way to install it here."""
    family = find_distribution(facts.os_ids)
    row = CAPABILITIES[program]
    package = row.get_package(facts.os_ids)
    if family is None or not package:
        where = f" ({advice})" if (advice := row.get_advice(facts.os_ids)) else ""
        return PreflightFinding(f"{text}{where}", is_fatal=is_fatal)
    post_install_command = ""
    if not family.starts_services_on_install and row.service:
        post_install_command = facts.services.value.format(row.service)
    elif (
        family.starts_services_on_install
        and program == "etcd"
        and facts.services is InitSystem.SYSTEMD
    ):
        # The package's own instance, unused by dray.
        post_install_command = "systemctl disable --now etcd"
    install = MissingPackage(family, package, post_install_command)
    return PreflightFinding(text, str(install), is_fatal, install)


def _check_engine(facts: HostFacts) -> Iterator[PreflightFinding]:
    engine = facts.engine
    if engine is None:
        return
    match engine.state:
        case EngineState.UNREACHABLE if "dockerd" not in facts.programs:
            yield _missing_program_finding(facts, "dockerd", "the Docker Engine is not installed")
        case EngineState.UNREACHABLE:
            yield PreflightFinding(engine.problem, facts.services.value.format("docker"))
        case EngineState.TIMED_OUT:
            is_systemd = facts.services is InitSystem.SYSTEMD
            yield PreflightFinding(engine.problem, "systemctl restart docker" if is_systemd else "")
        case EngineState.INCOMPATIBLE:
            yield PreflightFinding(engine.problem)
        case EngineState.RESPONDING:
            if "BuildahVersion" in engine.docker_info:
                yield PreflightFinding(
                    "Podman responds instead of the Docker Engine, which dray needs"
                )
            elif "name=rootless" in str(engine.docker_info.get("SecurityOptions")):
                yield PreflightFinding(
                    "the Docker Engine runs rootless, and cannot connect nodes: install the "
                    "rootful engine"
                )
            yield from _check_file_access(facts, engine.docker_info)
            for text, repair in engine.restart_risks:
                yield PreflightFinding(text, repair, is_fatal=False)


def _check_file_access(facts: HostFacts, info: Mapping[str, object]) -> Iterator[PreflightFinding]:
    """Yield what keeps containers from reading the files that the node mounts into them.

    A host that is in a cluster only gets warnings: it must be able to recover and to move.
    """
    files = "the files that dray mounts into containers (resolv.conf, secrets and configs)"
    is_new_node = not facts.cluster_files
    # The snap's data directory can be moved, but its engine always sees its base's os-release.
    if str(info.get("DockerRootDir")).startswith("/var/snap/") or str(
        info.get("OperatingSystem")
    ).startswith("Ubuntu Core"):
        yield PreflightFinding(
            f"the Docker Engine is a snap, whose confinement hides {files}: replace it with the "
            f"package docker.io or Docker's own ({CAPABILITIES['dockerd'].get_advice(())}); its "
            "images and volumes are not carried over",
            is_fatal=is_new_node,
        )
    # The engine lists SELinux only if it labels containers; otherwise they run unconfined.
    if "name=selinux" in str(info.get("SecurityOptions")):
        verb = "denies" if facts.is_selinux_enforcing else "will, once it is enforcing, deny"
        yield PreflightFinding(
            f"the Docker Engine confines containers with SELinux, which {verb} access to {files}: "
            'restart the engine without --selinux-enabled ("selinux-enabled" in daemon.json); '
            "SELinux can stay enforcing for the host",
            is_fatal=is_new_node and facts.is_selinux_enforcing,
        )


def _check_kernel(facts: HostFacts) -> Iterator[PreflightFinding]:
    kernel = facts.kernel
    if kernel.probe_error:
        yield PreflightFinding(
            "root cannot set up networks on this host, as in an unprivileged container: "
            f"{kernel.probe_error}"
        )
    if not kernel.missing_features:
        return
    text = f"the kernel {kernel.release} lacks {', '.join(kernel.missing_features)}"
    family = find_distribution(facts.os_ids)
    if kernel.has_missing_module_directory:
        yield PreflightFinding(
            f"{text}: its modules are no longer on the disk, as after an upgrade of the kernel",
            "reboot",
        )
    elif family and facts.os_ids[:1] == ("ubuntu",):
        install = MissingPackage(family, f"linux-modules-extra-{kernel.release}")
        yield PreflightFinding(text, str(install), missing_package=install)
    elif family and ".el10" in kernel.release and "uek" not in kernel.release:
        # RHEL 10's kernel. Without the version, dnf would install the modules of a newer one.
        install = MissingPackage(family, f"kernel-modules-extra-{kernel.release}")
        yield PreflightFinding(text, str(install), missing_package=install)
    else:
        yield PreflightFinding(text)


def _check_wireguard(facts: HostFacts, plan: SetupPlan) -> Iterator[PreflightFinding]:
    if plan.encryption is EncryptionNeed.NONE:
        return
    findings = []
    if "wg" not in facts.programs:
        text = "the program wg is missing, and encryption needs it"
        findings.append(_missing_program_finding(facts, "wg", text))
    text = f"the kernel {facts.kernel.release} lacks WireGuard, so encryption needs"
    if facts.kernel.lacks_wireguard and "wireguard-go" not in facts.programs:
        findings.append(_missing_program_finding(facts, "wireguard-go", f"{text} wireguard-go"))
    if facts.kernel.lacks_wireguard and facts.kernel.lacks_tun:
        remedy = CAPABILITIES["/dev/net/tun"].describe_remedy(facts.os_ids)
        findings.append(PreflightFinding(f"{text} the device /dev/net/tun", remedy))
    is_fatal = plan.encryption is EncryptionNeed.REQUIRED
    for finding in findings:
        yield replace(finding, is_fatal=is_fatal, prevents_encryption=True)


def _check_free_disk_space(facts: HostFacts, plan: SetupPlan) -> Iterator[PreflightFinding]:
    free = facts.free_bytes
    if free is not None and free < FREE_DISK_BYTES_RECOMMENDED:
        yield PreflightFinding(
            f"{plan.data_directory} has {free / 10**9:.1f} GB of free disk space: dray needs "
            f"{FREE_DISK_BYTES_MIN / 10**9:.0f} GB to start, and "
            f"{FREE_DISK_BYTES_RECOMMENDED / 10**9:.0f} GB for longer use",
            is_fatal=free < FREE_DISK_BYTES_MIN,
        )


def _check_clock_sync(facts: HostFacts) -> Iterator[PreflightFinding]:
    if facts.is_clock_synchronized is not False:
        return
    text = "the clock is not synchronised; certificates fail when the clocks of nodes disagree"
    if facts.services is InitSystem.OTHER:  # probably a container, whose host sets the clock
        yield PreflightFinding(text, is_fatal=False)
    elif facts.has_time_service:
        yield PreflightFinding(text, "timedatectl set-ntp true", is_fatal=False)
    else:
        yield _missing_program_finding(facts, "chronyd", text, is_fatal=False)
