"""A mistake in `allow` or `forward_auth` is refused with its line, and never opens the route."""

import pytest

from dray.compose import Rejected
from tests.unit.dray.compose.loading import load_text

FILE = """services:
  web:
    image: web
    x-dray:
      ingress:
        - host: a.test
          port: 80
          {}
"""
KEY_LINE, ROUTE_LINE = 8, 6


@pytest.mark.parametrize(
    ("text", "line"),
    [
        ("alow: [192.0.2.7]", KEY_LINE),
        ("allow:", KEY_LINE),
        ("allow: []", KEY_LINE),
        ("allow: 192.0.2.7", KEY_LINE),
        ("allow: ['${OFFICE:-}']", KEY_LINE),
        ("allow:\n            - 192.0.2.7\n            - 192.0.2.256", KEY_LINE + 2),
        ("allow: [192.0.2.0/33]", KEY_LINE),
        ("allow: [192.0.2.7/2]", KEY_LINE),
        ("allow: [192.0.2.0/0.0.0.255]", KEY_LINE),
        ("allow: [office.example.com]", KEY_LINE),
        ("allow: ['fe80::1%eth0']", KEY_LINE),
        ("allow: ['::ffff:192.0.2.7']", KEY_LINE),
        ("allow: [192.0.2.7]\n          path: /a/../b", ROUTE_LINE),
        ("forward_auth:", KEY_LINE),
        ("forward_auth: {}", KEY_LINE),
        ("forward_auth: http://auth:4180", KEY_LINE),
        ("forward_auth: {service: web, port: 80, header: [A]}", KEY_LINE),
        ("forward_auth: {service: auht, port: 80}", ROUTE_LINE),
        ("forward_auth: {service: web, port: 80}", ROUTE_LINE),
        ("forward_auth: {service: a/b/c, port: 80}", KEY_LINE),
        ("forward_auth: {service: web, port: 80, path: '/{env.KEY}'}", KEY_LINE),
        ("forward_auth: {service: web, port: 80, headers: ['X-*']}", KEY_LINE),
        ("forward_auth: {service: web, port: 80, headers: [host]}", KEY_LINE),
    ],
)
def test_a_mistake_is_refused_with_its_line(text, line):
    """No other line is blamed."""
    result = load_text(FILE.format(text))
    problems = result.problems if isinstance(result, Rejected) else result.refusals
    assert {problem.position.line for problem in problems} == {line}
