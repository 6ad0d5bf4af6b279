"""Checks a host's facts against dray's requirements, and returns all problems at once."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator
from typing import Final

from dray.host.core.findings import Finding, MissingPackage
from dray.host.core.host_facts import EngineState, HostFacts, InitSystem, SetupPlan
from dray.host.core.network_requirements import check_network
from dray.machine.core.packages import distribution

__all__ = ["check_requirements"]

ETCD_VERSION_MIN: Final = (3, 4)
FREE_BYTES_MIN: Final = 10**9
FREE_BYTES_RECOMMENDED: Final = 5 * 10**9
_DOWNLOAD_URLS: Final = {
    "dockerd": "https://docs.docker.com/engine/install/",
    "etcd": "https://github.com/etcd-io/etcd/releases",
}
_SERVICE_NAMES_BY_PROGRAM: Final = {
    "chronyd": "chronyd",
    "dockerd": "docker",
}  # to be started once installed


def check_requirements(facts: HostFacts, plan: SetupPlan) -> tuple[Finding, ...]:
    """Return everything that is missing or wrong."""
    return (
        *_check_membership_and_root(facts, plan),
        *_check_required_programs(facts, plan),
        *_check_engine(facts),
        *_check_kernel(facts),
        *check_network(facts, plan),
        *_check_free_disk_space(facts, plan),
        *_check_clock_sync(facts),
    )


def _check_membership_and_root(facts: HostFacts, plan: SetupPlan) -> Iterator[Finding]:
    if facts.cluster_files and not plan.is_resumed:
        yield Finding(
            f"this host belongs to a cluster already ({facts.cluster_files[0]} exists)",
            "dray leave",
        )
    if not facts.is_root:
        yield Finding("this needs root; without it not everything can be checked: use sudo")


def _check_required_programs(facts: HostFacts, plan: SetupPlan) -> Iterator[Finding]:
    for program in plan.programs:
        if program not in facts.programs:
            yield _missing_program_finding(facts, program, f"the program {program} is missing")
    version = re.match(r"(\d+)\.(\d+)", facts.etcd_version)
    if version and tuple(map(int, version.groups())) < ETCD_VERSION_MIN:
        oldest = ".".join(map(str, ETCD_VERSION_MIN))
        yield Finding(
            f"etcd {facts.etcd_version} is too old: dray needs {oldest} or later, such as one of "
            f"{_DOWNLOAD_URLS['etcd']}"
        )
    if facts.missing_requirements:
        yield Finding(
            "this installation of dray lacks Python packages that its daemons need",
            shlex.join((facts.python, "-m", "pip", "install", *facts.missing_requirements)),
        )


def _missing_program_finding(
    facts: HostFacts, program: str, text: str, *, is_fatal: bool = True
) -> Finding:
    """Return the finding that a program is missing, with the way to install it here."""
    family = distribution(facts.os_ids)
    package = family.packages.get(program, "") if family else ""
    if family is None or not package:
        where = f" ({_DOWNLOAD_URLS[program]})" if program in _DOWNLOAD_URLS else ""
        return Finding(f"{text}{where}", is_fatal=is_fatal)
    post_install_command = ""
    if not family.starts_services and program in _SERVICE_NAMES_BY_PROGRAM:
        post_install_command = facts.services.value.format(_SERVICE_NAMES_BY_PROGRAM[program])
    elif family.starts_services and program == "etcd" and facts.services is InitSystem.SYSTEMD:
        post_install_command = (
            "systemctl disable --now etcd"  # the package's own instance, unused by dray
        )
    install = MissingPackage(family, package, post_install_command)
    return Finding(text, str(install), is_fatal, install)


def _check_engine(facts: HostFacts) -> Iterator[Finding]:
    engine = facts.engine
    if engine is None:
        return
    match engine.state:
        case EngineState.AWAY if "dockerd" not in facts.programs:
            yield _missing_program_finding(facts, "dockerd", "the Docker Engine is not installed")
        case EngineState.AWAY:
            yield Finding(engine.problem, facts.services.value.format("docker"))
        case EngineState.SILENT:
            is_systemd = facts.services is InitSystem.SYSTEMD
            yield Finding(engine.problem, "systemctl restart docker" if is_systemd else "")
        case EngineState.UNFIT:
            yield Finding(engine.problem)
        case EngineState.ANSWERS:
            if "BuildahVersion" in engine.info:
                yield Finding("Podman responds instead of the Docker Engine, which dray needs")
            elif "name=rootless" in str(engine.info.get("SecurityOptions")):
                yield Finding(
                    "the Docker Engine runs rootless, and cannot connect nodes: install the "
                    "rootful engine"
                )
            for text, repair in engine.later:
                yield Finding(text, repair, is_fatal=False)


def _check_kernel(facts: HostFacts) -> Iterator[Finding]:
    kernel = facts.kernel
    if kernel.refusal:
        yield Finding(
            "root cannot set up networks on this host, as in an unprivileged container: "
            f"{kernel.refusal}"
        )
    if not kernel.lacks:
        return
    text = f"the kernel {kernel.release} lacks {', '.join(kernel.lacks)}"
    family = distribution(facts.os_ids)
    if kernel.is_replaced:
        yield Finding(
            f"{text}: its modules are no longer on the disk, as after an upgrade of the kernel",
            "reboot",
        )
    elif family and facts.os_ids[:1] == ("ubuntu",):
        install = MissingPackage(family, f"linux-modules-extra-{kernel.release}")
        yield Finding(text, str(install), install=install)
    else:
        yield Finding(text)


def _check_free_disk_space(facts: HostFacts, plan: SetupPlan) -> Iterator[Finding]:
    free = facts.free_bytes
    if free is not None and free < FREE_BYTES_RECOMMENDED:
        yield Finding(
            f"{plan.data} has {free / 10**9:.1f} GB of free disk space: dray needs "
            f"{FREE_BYTES_MIN / 10**9:.0f} GB to start, and "
            f"{FREE_BYTES_RECOMMENDED / 10**9:.0f} GB for longer use",
            is_fatal=free < FREE_BYTES_MIN,
        )


def _check_clock_sync(facts: HostFacts) -> Iterator[Finding]:
    if facts.is_clock_synchronized is not False:
        return
    text = "the clock is not synchronised; certificates fail when the clocks of nodes disagree"
    if facts.services is InitSystem.OTHER:  # probably a container, whose host sets the clock
        yield Finding(text, is_fatal=False)
    elif facts.has_time_service:
        yield Finding(text, "timedatectl set-ntp true", is_fatal=False)
    else:
        yield _missing_program_finding(facts, "chronyd", text, is_fatal=False)
