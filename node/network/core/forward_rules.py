"""Places dray's rules in the iptables chain `FORWARD`, around those of the administrator.

```
accept the cluster's own traffic     no rule for outside clients cuts it
-j DOCKER-USER                       the administrator's; dray writes nothing there
accept outside traffic               so whatever restricts Docker's published ports restricts these
Docker's chains                      they would drop ports that Docker has not published itself
```

A request for a container on another node is outside traffic on the node that the client connected
to, which sees its real source, and the cluster's own from there on. The rules of the container's
node judge a copy of it (`table/admission.py`).

Docker moves its jumps to the top when it starts or creates a network. Every accept is then below
`DOCKER-USER` until the next check, so nothing opens meanwhile.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Sequence
from typing import Final

from dray.node.network.core.steps import RepairStep, RepairStepKind
from dray.node.network.core.table.ruleset import BRIDGE_NAME, TUNNEL_NAME
from dray.node.network.core.wireguard import INTERFACE_PREFIX

USER_CHAIN: Final = "DOCKER-USER"
_USER_JUMP: Final = f"-A FORWARD -j {USER_CHAIN}"
# Docker's iptables backend has one of these: since 28.0.1, and before.
_DOCKER_JUMPS: Final = ("-A FORWARD -j DOCKER-FORWARD", "-A FORWARD -j DOCKER-ISOLATION-STAGE-1")
_CLUSTER_MATCHES: Final = (
    f"-i {TUNNEL_NAME}",
    f"-i {BRIDGE_NAME} -o {TUNNEL_NAME}",
    f"-i {BRIDGE_NAME} -o {BRIDGE_NAME}+",  # without the wildcard, it would be a rule of Docker's
)
_RELAYED_MATCH: Final = f"-i {INTERFACE_PREFIX}+ -o {INTERFACE_PREFIX}+"
_INBOUND_MATCHES: Final = (f"-o {BRIDGE_NAME}", f"-o {TUNNEL_NAME}")
_OUTBOUND_MATCH: Final = f"-i {BRIDGE_NAME}"
_OUTSIDE_MATCHES: Final = (*_INBOUND_MATCHES, _OUTBOUND_MATCH)
DRAY_FORWARD_RULES: Final = frozenset(
    {
        *(
            f"-A {chain} {match} -j ACCEPT"
            for chain in ("FORWARD", USER_CHAIN)  # earlier releases wrote to the latter
            for match in (*_CLUSTER_MATCHES, _RELAYED_MATCH, *_OUTSIDE_MATCHES)
        ),
        *(f"-A FORWARD {match} -j {USER_CHAIN}" for match in _OUTSIDE_MATCHES),
    }
)
# Not Docker's own drop between the containers of one bridge (`icc: false`).
_DROP_PATTERN: Final = re.compile(r"-A FORWARD (?!-i (\S+) -o \1 -j)(.* )?-j (DROP|REJECT)( .*)?")
# The chains of Tailscale and libvirt drop only what is for their own interfaces.
_HARMLESS_PATTERN: Final = re.compile(r" -j (ACCEPT|DOCKER\S*|ts-forward|LIBVIRT_FW[IOX])$")


def has_admin_rules(user_rules: Collection[str]) -> bool:
    """Return whether `DOCKER-USER` has rules that are neither Docker's nor dray's."""
    return bool({*user_rules} - DRAY_FORWARD_RULES - {f"-A {USER_CHAIN} -j RETURN"})


def has_foreign_rules(forward_rules: Sequence[str]) -> bool:
    """Return whether rules in `FORWARD` itself may drop outside traffic before dray accepts it."""
    others = [rule for rule in forward_rules if rule not in DRAY_FORWARD_RULES]
    first, _ = _find_outside_bounds(others, is_ipv6=False)
    return any(not _HARMLESS_PATTERN.search(rule) for rule in others[:first])


def plan_forward_rules(
    forward_rules: Sequence[str],
    user_rules: Sequence[str],
    *,
    has_mesh: bool = False,
    is_ipv6: bool = False,
) -> Iterator[RepairStep]:
    """Yield the steps that put dray's rules in their places. Apply them in order.

    Args:
        forward_rules: Those of `FORWARD`, as `iptables -S` prints them.
        user_rules: Those of `DOCKER-USER`.
        has_mesh: The node may relay packets of nodes behind NAT.
        is_ipv6: They are those of ip6tables, where Docker accepts nothing for dray's bridge.
    """
    for rule in user_rules:
        if rule in DRAY_FORWARD_RULES:
            problem = f"a rule of an earlier release overrides those below it in {USER_CHAIN}"
            yield _make_step(f"-D{rule[2:]}", problem)
    others = [rule for rule in forward_rules if rule not in DRAY_FORWARD_RULES]
    cluster_matches = (*_CLUSTER_MATCHES, *([_RELAYED_MATCH] if has_mesh else []))
    cluster = [f"-A FORWARD {match} -j ACCEPT" for match in cluster_matches]
    # A reload can remove Docker's jump, and its nftables backend has none.
    needs_jump = _USER_JUMP not in others and has_admin_rules(user_rules)
    is_egress_accepted = not is_ipv6 and any(jump in others for jump in _DOCKER_JUMPS)
    outside = [
        f"-A FORWARD {match} -j {target}"
        for target in ([USER_CHAIN] if needs_jump else []) + ["ACCEPT"]
        for match in (_INBOUND_MATCHES if is_egress_accepted else _OUTSIDE_MATCHES)
    ]
    first, last = _find_outside_bounds(others, is_ipv6=is_ipv6)
    cluster_last = _find_first(others, (_USER_JUMP, *_DOCKER_JUMPS))
    bounds = [(0, cluster_last)] * len(cluster) + [(first, last)] * len(outside)
    present = _list_positions(forward_rules)
    if [rule for rule, _ in present] == [*cluster, *outside] and all(
        low <= position <= high for (_, position), (low, high) in zip(present, bounds, strict=True)
    ):
        return
    problem = "dray's rules in the host's firewall are missing or out of order"
    for rule, _ in present:
        yield _make_step(f"-D{rule[2:]}", problem)
    for index, rule in (*enumerate(cluster), *enumerate(outside, len(cluster) + first)):
        match = rule.removeprefix("-A FORWARD ")
        yield _make_step(f"-I FORWARD {index + 1} {match}", problem)


def _make_step(command: str, problem: str) -> RepairStep:
    return RepairStep(RepairStepKind.FORWARD_RULE, command, problem)


def _list_positions(rules: Sequence[str]) -> list[tuple[str, int]]:
    """Return dray's rules, each with the number of other rules above it."""
    own = [(rule, index) for index, rule in enumerate(rules) if rule in DRAY_FORWARD_RULES]
    return [(rule, index - count) for count, (rule, index) in enumerate(own)]


def _find_first(rules: Sequence[str], wanted: Collection[str]) -> int:
    return next((index for index, rule in enumerate(rules) if rule in wanted), len(rules))


def _find_outside_bounds(others: Sequence[str], *, is_ipv6: bool) -> tuple[int, int]:
    """Return how many other rules must, and how many may, be above those for outside traffic."""
    docker_first = _find_first(others, _DOCKER_JUMPS)
    above = [index for index, rule in enumerate(others) if rule == _USER_JUMP]
    if docker_first < len(others):
        # Everything that a packet passes before Docker accepts it for a published port.
        docker_last = max(
            index
            for index, rule in enumerate(others)
            if rule in _DOCKER_JUMPS or rule.endswith(" -j DOCKER")
        )
        above += [docker_first - 1]
        above += [index for index in range(docker_last) if _DROP_PATTERN.fullmatch(others[index])]
    elif not is_ipv6:  # there, this chain leads to no published port
        # Docker accepts nothing here, so every rule applies to its ports.
        above += [index for index, rule in enumerate(others) if not rule.endswith(" -j ACCEPT")]
    first = max(above, default=-1) + 1
    return first, max(first, docker_first)
