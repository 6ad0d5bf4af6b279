"""Decides which of the addresses in `public-address` labels still lead to the cluster.

A cloud may give a server another address when it starts again, and the old one to a stranger. A
firewall or a router may also keep the leader from an address that visitors reach. So a failed probe
counts only for an address at which a probe has once succeeded.

EC2 returns a stopped instance's address to its pool, unless it is an Elastic IP
(docs.aws.amazon.com/AWSEC2/latest/UserGuide/using-instance-addressing.html).
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Final

from dray.cluster.mesh import PUBLIC_ADDRESS_LABEL, parse_address_label
from dray.cluster.problem_kinds import ProblemKind
from dray.model import IngressScheme
from dray.scheduler.state.core.entry import list_managed_names
from dray.scheduler.state.core.ingress.routes import acme_settings, list_routes
from dray.scheduler.state.core.symptoms import Symptom
from dray.scheduler.store.core.records import IngressKey
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import EntryDecision, Problem

FAILURES_MAX: Final = 6  # probes in a row, after which an entry node's address is lost
PROBLEM_GRACE_S: Final = 30.0


@dataclass(frozen=True, slots=True)
class Probe:
    """What can prove that an address leads to this cluster.

    Attributes:
        has_scheduler: A manager has the address, so its API has a certificate of the cluster's CA.
        challenge_host: A name for which the proxies serve ACME challenges; empty: there is none.
    """

    has_scheduler: bool
    challenge_host: str


def list_probes(snapshot: Snapshot) -> dict[str, Probe]:
    """Return the probe of each labelled address that has one, while dray keeps DNS records."""
    if not list_managed_names(snapshot):
        return {}
    labelled = [(ip, node) for node in snapshot.nodes.values() for ip in parse_address_label(node)]
    of_managers = {ip for ip, node in labelled if node.is_manager}
    host = _find_challenge_host(snapshot) if labelled else ""
    return {ip: Probe(ip in of_managers, host) for ip, _ in labelled if host or ip in of_managers}


def _find_challenge_host(snapshot: Snapshot) -> str:
    if acme_settings(snapshot) is None or IngressKey.ACCOUNT not in snapshot.ingress_keys:
        return ""
    keys = (key for key, record in snapshot.services.items() if record.spec.dray.ingress)
    routes = (route for key in keys for route in list_routes(snapshot, key))
    hosts = (route.host for route in routes if route.scheme is IngressScheme.HTTPS)
    return next(hosts, "").replace("*", "dray")


def judge_addresses(
    decision: EntryDecision, probes: Mapping[str, Probe], failures: Mapping[str, int]
) -> EntryDecision:
    """Return the decision with its checked and lost addresses brought up to date.

    One failure is enough while no entry node has the address, so a node that returns with another
    address never gets the old one back.

    Args:
        failures: The failed probes in a row, by address; absent: this leader has not probed it.
    """
    reached = {address for address, count in failures.items() if not count}
    checked = (reached | set(decision.checked_addresses)) & probes.keys()
    in_use = {address for node in decision.nodes for address in node.addresses}
    lost = {
        address
        for address in checked - reached
        if address in decision.lost_addresses
        or failures.get(address, 0) >= (FAILURES_MAX if address in in_use else 1)
    }
    return replace(
        decision, checked_addresses=tuple(sorted(checked)), lost_addresses=tuple(sorted(lost))
    )


def describe_unchecked_address(node_name: str, address: str) -> str:
    """Return the warning for an address that dray publishes on trust."""
    return (
        f"dray cannot check that {address} leads to {node_name}, so this address must be static, "
        "like an Elastic IP on EC2"
    )


def list_address_symptoms(snapshot: Snapshot) -> Iterator[Symptom]:
    """Yield one symptom for each entry node with a lost address."""
    decision = snapshot.entry_decision or EntryDecision()
    for node in decision.nodes:
        record = snapshot.nodes.get(node.node_id)
        lost = ", ".join(ip for ip in node.addresses if ip in decision.lost_addresses)
        if record is not None and lost:
            message = (
                f"the public address {lost} no longer leads to {record.name}, so dray does not "
                "put it into DNS records. Give the node its current address; if only a firewall "
                "has changed, remove the label and set it again"
            )
            command = f"dray node label {record.name} {PUBLIC_ADDRESS_LABEL}=ADDRESS"
            problem = Problem(ProblemKind.DNS_RECORDS, record.name, "", "", "", message, command)
            yield Symptom("dns-records", PROBLEM_GRACE_S, problem)
