"""A container's resolv.conf suits every C library, and the machine's is read correctly."""

from __future__ import annotations

import pytest

from dray.addresses import HostPort
from dray.node.dns.core.config import UPSTREAM_TIMEOUT_S
from dray.node.dns.core.resolv_conf import (
    HostResolvConf,
    parse_resolv_conf,
    render_container_resolv_conf,
    select_upstreams,
)

SERVERS = ("10.192.0.1",)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("", HostResolvConf()),
        ("nameserver 192.0.2.1\n", HostResolvConf(("192.0.2.1",))),
        (
            "# made by hand\nsearch a.example b.example\nnameserver 192.0.2.1 # one\n"
            "nameserver 2001:DB8::1\noptions edns0\n",
            HostResolvConf(("192.0.2.1", "2001:db8::1"), ("a.example", "b.example"), ("edns0",)),
        ),
        ("nameserver\nnameserver x\nnameserver 192.0.2.1;\n", HostResolvConf(("192.0.2.1",))),
        ("nameserver 192.0.2.1\n" * 3, HostResolvConf(("192.0.2.1",))),
        (
            "".join(f"nameserver 192.0.2.{n}\n" for n in range(1, 9)),
            HostResolvConf(("192.0.2.1", "192.0.2.2", "192.0.2.3")),
        ),
        ("nameserver fe80::1%eth0\n", HostResolvConf(("fe80::1%eth0",))),
        ("domain x.example\nsearch y.example\n", HostResolvConf((), ("y.example",))),
        ("search\n", HostResolvConf()),
    ],
)
def test_the_hosts_resolv_conf_is_parsed_as_in_libc(text: str, expected: HostResolvConf) -> None:
    """Servers and search domains are read as C libraries read them."""
    assert parse_resolv_conf(text) == expected


def test_the_servers_own_address_is_not_an_upstream() -> None:
    """An upstream that is ourselves is left out; the same address at another port is not us."""
    machine = HostResolvConf(("10.192.0.1", "192.0.2.1"))
    assert select_upstreams(machine, [HostPort("10.192.0.1", 53)]) == (HostPort("192.0.2.1", 53),)
    assert len(select_upstreams(machine, [HostPort("10.192.0.1", 5_353)])) == 2


def test_search_domains_are_project_then_zone_then_host() -> None:
    """Short names are those of the project, then of the zone, then of the machine's domains."""
    assert render_container_resolv_conf(SERVERS, "shop", machine_search=("example.com",)) == (
        "nameserver 10.192.0.1\n"
        "search shop.dray.internal dray.internal example.com\n"
        "options ndots:1 timeout:5 timeout:1 attempts:5\n"
    )


def as_musl(text: str, option: str) -> int:
    """Return an option as musl reads it: what follows its name first on the line."""
    (line,) = (line for line in text.splitlines() if line.startswith("options "))
    assert len(line) < 63, "musl before 1.2 reads no more of a line"
    return int(line.partition(f"{option}:")[2].split()[0])


def as_glibc(text: str, option: str) -> int:
    """Return an option as glibc reads it: the last one counts."""
    found = [word.partition(":") for word in text.split()]
    return [int(value) for name, _, value in found if name == option][-1]


def test_timeout_options_make_glibc_and_musl_outwait_the_upstream_timeout() -> None:
    """Each waits as long as an answer may take, and asks again each second."""
    text = render_container_resolv_conf(SERVERS, "shop")
    total_s = as_musl(text, "timeout")
    assert total_s > UPSTREAM_TIMEOUT_S
    assert total_s / as_musl(text, "attempts") == 1
    assert as_glibc(text, "timeout") == 1
    assert as_glibc(text, "timeout") * as_glibc(text, "attempts") > UPSTREAM_TIMEOUT_S
    own = render_container_resolv_conf(SERVERS, "shop", dns_opt=("timeout:3",))
    assert (as_musl(own, "timeout"), as_glibc(own, "timeout")) == (3, 3)


def test_service_dns_servers_and_domains_are_listed_after_the_clusters() -> None:
    """Its domains and servers come after ours, without rotation; "." means no domain."""
    assert render_container_resolv_conf(
        SERVERS,
        "shop",
        dns=("192.0.2.1", "192.0.2.2"),
        dns_search=("a.example",),
        dns_opt=("ndots:3", "rotate"),
    ) == (
        "nameserver 10.192.0.1\nnameserver 192.0.2.1\nnameserver 192.0.2.2\n"
        "search shop.dray.internal dray.internal a.example\n"
        "options timeout:5 timeout:1 attempts:5 ndots:3\n"
    )
    assert "search" not in render_container_resolv_conf(SERVERS, "shop", dns_search=(".",))


def test_host_options_apply_unless_the_service_has_its_own() -> None:
    """They apply unless the service has its own; systemd's `search .` is no domain."""
    host = {"machine_search": (".",), "machine_options": ("ndots:2",)}
    text = render_container_resolv_conf(SERVERS, "shop", **host)
    assert text.endswith(" dray.internal\noptions timeout:5 timeout:1 attempts:5 ndots:2\n")
    assert "ndots:1" in render_container_resolv_conf(SERVERS, "shop", dns_opt=("edns0",), **host)


def test_servers_and_domains_stay_within_libc_limits() -> None:
    """No more servers and domains are named than C libraries read, the project's first."""
    text = render_container_resolv_conf(
        tuple(f"10.192.0.{n}" for n in range(1, 6)),
        "shop",
        machine_search=tuple(f"{'x' * 60}{n}.example" for n in range(9)),
    )
    lines = text.splitlines()
    assert [line.split()[0] for line in lines] == ["nameserver"] * 3 + ["search", "options"]
    assert lines[3].startswith("search shop.dray.internal dray.internal x")
    assert len(lines[3]) < 256
