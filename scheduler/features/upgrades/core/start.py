"""Decides whether an upgrade or rollback may start, and builds its record."""

from __future__ import annotations

import re
from dataclasses import dataclass, replace
from typing import Final

from dray.bundle.manifest import is_release_version
from dray.cluster.upgrade_rules import (
    BUNDLE_BYTES_MAX,
    DEFAULT_READY_TIMEOUT_S,
    format_names,
    parse_release,
)
from dray.errors import FailedPrecondition, InvalidRequest
from dray.scheduler.features.upgrades.core.facts import ClusterFacts
from dray.views import Upgrade, UpgradeBundle, UpgradePhase

TIMEOUT_RANGE_S: Final = (5.0, 600.0)
_LIST_ITEMS_MAX: Final = 8  # bundles of a release, and versions of etcd in one
_ETCD_VERSION: Final = re.compile(r"[0-9]{1,4}\.[0-9]{1,4}\.[0-9]{1,4}")


@dataclass(frozen=True, slots=True)
class UpgradeRequest:
    """An admin's request; the fields are those of `Upgrade`, but `version` may be empty."""

    upgrade_id: str
    version: str = ""
    bundles: tuple[UpgradeBundle, ...] = ()
    is_rollback: bool = False
    timeout_s: float = 0.0
    by: str = ""
    started_unix_s: float = 0.0


def check_bundle(bundle: UpgradeBundle) -> None:
    """Refuse a malformed description of a bundle; its SHA-256 becomes a file name.

    Raises:
        InvalidRequest: It is malformed.
    """
    if not re.fullmatch(r"[0-9a-f]{64}", bundle.sha256):
        raise InvalidRequest("a bundle's sha256 must be 64 lower-case hexadecimal digits")
    if not 0 < bundle.size_bytes <= BUNDLE_BYTES_MAX:
        raise InvalidRequest(f"a bundle must have 1 to {BUNDLE_BYTES_MAX} bytes")
    if not re.fullmatch(r"[a-z0-9]{1,16}", bundle.architecture):
        raise InvalidRequest("a bundle's architecture must be a name such as amd64")
    versions = bundle.etcd_versions
    if len(versions) > _LIST_ITEMS_MAX or not all(map(_ETCD_VERSION.fullmatch, versions)):
        raise InvalidRequest("a bundle's etcd_versions must be a few versions such as 3.6.4")


def start_upgrade(last: Upgrade | None, request: UpgradeRequest, facts: ClusterFacts) -> Upgrade:
    """Return the record of a new upgrade, or `last` if the same one is running.

    A rollback may interrupt an upgrade and needs no healthy cluster, since it may be the remedy.

    Raises:
        InvalidRequest: The request is malformed.
        FailedPrecondition: The cluster is not ready for it.
    """
    _check_request(request)
    if not request.version:
        request = _aim_at_previous(last, request)
    if last is not None and not request.is_rollback:
        _check_same_build(last, request, facts)
    if last is not None and last.is_running:
        if (last.version, last.is_rollback) == (request.version, request.is_rollback):
            return last
        if not request.is_rollback:
            raise FailedPrecondition(
                f"the {last.title} is running",
                hint="`dray cluster upgrade` shows how far it is; "
                "`dray cluster upgrade --rollback` undoes it",
            )
    if not request.is_rollback:
        _check_nodes(request, facts)
    previous, previous_bundles = (
        ("", ()) if request.is_rollback else _find_previous(last, request, facts)
    )
    return Upgrade(
        request.upgrade_id,
        request.version,
        UpgradePhase.STAGING if request.is_rollback else UpgradePhase.BACKUP,
        facts.generation,
        request.bundles,
        previous,
        previous_bundles,
        request.is_rollback,
        request.timeout_s or DEFAULT_READY_TIMEOUT_S,
        by=request.by,
        started_unix_s=request.started_unix_s,
        # A rollback stages at once, and may meet a daemon that is restarting.
        extends_leases=request.is_rollback,
        has_extended_leases=request.is_rollback or (last is not None and last.has_extended_leases),
    )


def _check_request(request: UpgradeRequest) -> None:
    shortest_s, longest_s = TIMEOUT_RANGE_S
    if request.timeout_s and not shortest_s <= request.timeout_s <= longest_s:
        raise InvalidRequest(f"the timeout must be between {shortest_s:g} s and {longest_s:g} s")
    if request.is_rollback and not request.version and not request.bundles:
        return
    if not is_release_version(request.version):
        raise InvalidRequest(f"{request.version[:100]!r} is not a version")
    count = len({bundle.architecture for bundle in request.bundles})
    if not 0 < count == len(request.bundles) <= _LIST_ITEMS_MAX:
        raise InvalidRequest("an upgrade needs exactly one bundle for each architecture")
    for bundle in request.bundles:
        check_bundle(bundle)


def _aim_at_previous(last: Upgrade | None, request: UpgradeRequest) -> UpgradeRequest:
    if last is not None and last.is_rollback:  # finish it; never go forward again
        return replace(request, version=last.version, bundles=last.bundles)
    if last is None or not last.previous_version:
        raise FailedPrecondition(
            "no previous release is known: the cluster was not upgraded from a bundle",
            hint="name the bundle to return to: `dray cluster upgrade --rollback BUNDLE`",
        )
    return replace(request, version=last.previous_version, bundles=last.previous_bundles)


def _check_same_build(last: Upgrade, request: UpgradeRequest, facts: ClusterFacts) -> None:
    """Refuse another build of a version that nodes run, since they would count as upgraded."""
    if last.version != request.version:
        return
    known = {bundle.architecture: bundle.sha256 for bundle in last.bundles}
    rebuilt = {
        b.architecture for b in request.bundles if known.get(b.architecture, b.sha256) != b.sha256
    }
    nodes = [n for n in facts.nodes if n.version == request.version and n.architecture in rebuilt]
    if names := format_names([node.name for node in nodes]):
        raise FailedPrecondition(
            f"another build of dray {request.version} runs on {names}",
            hint="build the bundle with a version of its own",
        )


def _check_nodes(request: UpgradeRequest, facts: ClusterFacts) -> None:
    covered = {"", *(bundle.architecture for bundle in request.bundles)}
    if others := [node for node in facts.nodes if node.architecture not in covered]:
        raise FailedPrecondition(
            f"there is no bundle for the architecture of {format_names([n.name for n in others])}",
            hint=f"also name the bundle for {others[0].architecture}",
        )
    if parse_release(request.version) < parse_release(facts.leader_version):
        raise FailedPrecondition(
            f"{request.version} is older than {facts.leader_version}, which the leader runs",
            hint="add --rollback to go back",
        )
    if problem := facts.find_health_problem():
        raise FailedPrecondition(
            f"no manager can restart safely: {problem}", hint="see `dray status`"
        )


def _find_previous(
    last: Upgrade | None, request: UpgradeRequest, facts: ClusterFacts
) -> tuple[str, tuple[UpgradeBundle, ...]]:
    """Return the last other release that the whole cluster ran, and its bundles if known."""
    if last is not None and not last.is_rollback:
        if last.phase is not UpgradePhase.DONE or last.version == request.version:
            is_same = last.previous_version == request.version
            return ("", ()) if is_same else (last.previous_version, last.previous_bundles)
    elif last is not None and last.phase is not UpgradePhase.DONE:
        return ("", ()) if last.version == request.version else (last.version, last.bundles)
    managers_first = sorted(facts.nodes, key=lambda node: (not node.is_leader, not node.is_manager))
    releases = (node.report.release for node in managers_first if node.report is not None)
    previous = next((release for release in releases if release != request.version), "")
    return previous, last.bundles if last is not None and last.version == previous else ()
