"""`dray ingress enable` validates the proxy flags, and keeps what its command line omits."""

from __future__ import annotations

import argparse

import pytest

from dray.cli.commands.ingress import add_arguments
from dray.cli.workflows.ingress.proxy_options import (
    ProxySetup,
    choose_default_image,
    choose_setup,
    parse_proxy_flags,
)
from dray.cluster.ingress import (
    FALLBACK_IMAGE,
    IMAGE,
    Acme,
    ProxyOptions,
    proxy_options_of,
    proxy_project,
)
from dray.errors import UsageError
from dray.model import NodeCondition
from dray.views import ImageInfo, ListNodesResponse, Node
from tests.support.builders import a_node

OPTIONS = ProxyOptions(("10.0.0.0/8", "2001:db8::/32"), ("192.0.2.7/32",), ("api_key",))


def parse(*words: str) -> dict[str, tuple[str, ...]]:
    """Parse the flags of `dray ingress enable`."""
    parser = argparse.ArgumentParser()
    add_arguments(parser)
    return parse_proxy_flags(parser.parse_args(["enable", *words]))


def test_proxy_option_lists_are_normalized() -> None:
    """Lists may be separated by commas or lines, and flags repeated."""
    changes = parse(
        *("--trusted-proxies", "2001:DB8::/32,10.0.0.0/8\n10.0.0.0/255.0.0.0"),
        *("--proxy-protocol", "192.0.2.7", "--proxy-protocol", "192.0.2.7/32"),
        *("--keep-headers", "API_Key"),
    )
    assert ProxyOptions(**changes) == OPTIONS


@pytest.mark.parametrize(
    ("flag", "value", "reason"),
    [
        ("--trusted-proxies", "lb.test", "not an IP address"),
        ("--trusted-proxies", "10.0.0.5/24", "not an IP address"),
        ("--trusted-proxies", "fe80::1%eth0", "not an IP address"),
        ("--trusted-proxies", "0.0.0.0/0", "every client"),
        ("--proxy-protocol", "::/0", "every client"),
        ("--proxy-protocol", "", "is empty"),
        ("--proxy-protocol", "10.0.0.1," * 257, "the limit is 256"),
        ("--keep-headers", "api-key", "not a header name"),
        ("--keep-headers", "x_*", "not a header name"),
        ("--keep-headers", "X_Forwarded_For", "could forge"),
        ("--keep-headers", "X_Real_IP", "could forge"),
    ],
    ids=lambda text: text[:20],
)
def test_invalid_proxy_option_values_are_usage_errors_with_the_reason(
    flag: str, value: str, reason: str
) -> None:
    """Caddy would reject all routes with them, or clients could forge their address."""
    with pytest.raises(UsageError, match=reason):
        parse(flag, value)


def test_deployed_proxy_image_and_options_are_kept_unless_flags_override_them() -> None:
    """Each kept value gets a note; only a new cluster gets the default image."""
    notes: list[str] = []
    assert choose_setup(None, None, parse(), notes.append) == ProxySetup(IMAGE, ProxyOptions())
    assert not notes
    deployed = ProxySetup("caddy:2", OPTIONS)
    assert choose_setup(deployed, None, parse(), notes.append) == deployed
    assert len(notes) == 4
    changed = choose_setup(deployed, IMAGE, parse("--proxy-protocol", "none"), notes.append)
    assert changed == ProxySetup(IMAGE, ProxyOptions(OPTIONS.trusted_proxies, (), ("api_key",)))


def test_proxy_options_are_stored_in_the_project_without_changing_the_service() -> None:
    """So changing them restarts no proxy."""
    plain = proxy_project(IMAGE, Acme(), is_everywhere=True)
    project = proxy_project(IMAGE, Acme(), is_everywhere=True, options=OPTIONS)
    assert (proxy_options_of(plain), proxy_options_of(project)) == (ProxyOptions(), OPTIONS)
    assert project.services == plain.services


def test_the_help_names_the_default_image(capsys: pytest.CaptureFixture[str]) -> None:
    """The help has a copy of the name, to avoid an import at start."""
    with pytest.raises(SystemExit):
        parse("--help")
    assert IMAGE in capsys.readouterr().out


@pytest.mark.parametrize(
    ("local", "registry", "expected"),
    [
        ((), (IMAGE, FALLBACK_IMAGE), IMAGE),
        ((), (FALLBACK_IMAGE,), FALLBACK_IMAGE),
        ((IMAGE,), (FALLBACK_IMAGE,), IMAGE),
        ((), (), IMAGE),
    ],
)
async def test_the_default_image_falls_back_to_the_minor_tag_only_if_unavailable(
    local, registry, expected
):
    """Only if that helps, and with a note."""

    class Cluster:
        async def list_nodes(self):
            return ListNodesResponse(nodes=(Node(a_node(), NodeCondition.READY),))

        async def inspect_images(self, node, query, *, project):
            exists = query.images[0].reference in (registry if query.in_registry else local)
            yield ImageInfo(digests=("sha256:1",) if exists else ())

    notes = []
    assert await choose_default_image(Cluster(), notes.append) == expected
    assert bool(notes) == (expected != IMAGE)
