"""Which certificates routes need, and when the next one is due."""

from __future__ import annotations

import math
from dataclasses import replace
from typing import Final

import pytest

from dray.cluster.node_messages import IngressConfig
from dray.convert.node_messages import LEADER_TO_NODE_CONVERTER
from dray.model import (
    IngressRoute,
)
from dray.scheduler.state.core.ingress.renewal import renewal_due_unix_s, retry_backoff_s
from dray.scheduler.state.core.ingress.routes import (
    LOCAL_ISSUER,
    ROUTES_BYTES_MAX,
    RequiredCertificate,
    ingress_targets,
    required_certificates,
    route_statuses,
)
from dray.scheduler.store.core.records import IngressKey
from tests.support.builders import a_key
from tests.unit.scheduler.features.ingress.builders import ROUTES, SECRET, with_routes


def test_each_host_requires_one_certificate_from_acme_the_local_ca_or_a_secret() -> None:
    """Public ones the authority's, others the cluster's, and one's own from its secret."""
    found = required_certificates(with_routes())
    project = a_key("web").project
    assert found == {
        "shop.example.com": RequiredCertificate("shop.example.com", "acme https://acme.test/dir"),
        "shop.internal": RequiredCertificate("shop.internal", LOCAL_ISSUER),
        "own.example.com": RequiredCertificate(
            "own.example.com", f"secret {project}/tls 010101010101", project, SECRET
        ),
    }
    assert required_certificates(with_routes(has_proxies=False)) == {}


def test_each_route_shows_its_certificate_state() -> None:
    """Each route has the state of its name."""
    key = IngressKey("shop.example.com", issuer="acme x", ends_unix_s=5.0, problem="no such name")
    found = route_statuses(replace(with_routes(), ingress_keys={key.name: key}))
    assert [each.problem for each in found] == ["no such name", "no such name", "", "", ""]
    assert [bool(each.issuer) for each in found] == [True, True, True, True, False]


def test_an_oversized_proxy_config_drops_the_largest_routes() -> None:
    """One project with much text takes it from nobody else, and no node loses its stream."""
    text = "x" * 4_000
    large = tuple(
        IngressRoute(f"a{n}.test", 80, headers=tuple((f"h{m}", text) for m in range(10)))
        for n in range(120)
    )
    found = ingress_targets(with_routes((*large, *ROUTES)))
    assert {each.route for each in found} > set(ROUTES)
    message = LEADER_TO_NODE_CONVERTER.to_proto(IngressConfig(found))
    assert ROUTES_BYTES_MAX * 0.9 < message.ByteSize() <= ROUTES_BYTES_MAX


PUBLIC: Final = RequiredCertificate("a.example.com", "acme x")
HELD: Final = IngressKey("a.example.com", b"pem", b"", 0, "acme x", 0.0, 90.0)


@pytest.mark.parametrize(
    ("key", "asked", "due_s"),
    [
        (None, PUBLIC, 0.0),
        (HELD, PUBLIC, 60.0),
        (HELD, replace(PUBLIC, issuer=LOCAL_ISSUER), 0.0),
        (
            replace(HELD, issuer="secret"),
            RequiredCertificate("a", "secret", "shop", SECRET),
            math.inf,
        ),
        (replace(HELD, problem="x", failures=1, failed_unix_s=70.0), PUBLIC, 130.0),
        (replace(HELD, problem="x", failures=0, failed_unix_s=70.0), PUBLIC, 75.0),
    ],
    ids=["none", "held", "other issuer", "own", "failed", "not ready"],
)
def test_certificates_are_renewed_at_two_thirds_of_their_life(
    key: IngressKey | None, asked: RequiredCertificate, due_s: float
) -> None:
    """A failure delays the next try; another kind of issuer is asked at once."""
    assert renewal_due_unix_s(key, asked) == due_s


def test_retries_stay_within_the_cas_rate_limits() -> None:
    """Let's Encrypt takes five failures an hour for a name; later there are four a day."""
    tries, at_s = 1, 0.0
    while (at_s := at_s + retry_backoff_s(tries)) < 3_600:
        tries += 1
    assert tries <= 5
    assert retry_backoff_s(1_000_000) == 6 * 3_600
