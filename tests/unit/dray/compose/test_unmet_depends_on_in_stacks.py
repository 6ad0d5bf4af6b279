"""A Swarm stack runs despite `depends_on` entries that cannot be met; other files are refused."""

from __future__ import annotations

import json
from typing import Any

import pytest

from tests.support.compose_cases.files import canonical_of, places_of, problems_of

STACK = {"deploy": {"placement": {"constraints": ["node.role == manager"]}}}
LIMITED = {"deploy": {"replicas": 2, "resources": {"limits": {"memory": "1g"}}}}
JOB = {"deploy": {"mode": "replicated-job"}}


def build_file(**services: dict[str, Any]) -> str:
    """Return a Compose file whose services all have an image."""
    return json.dumps({"services": {name: {"image": "a"} | v for name, v in services.items()}})


def load_dependencies(text: str) -> tuple[dict[str, list[str]], list[str]]:
    """Return the dependencies that remain, and the warnings."""
    project = canonical_of(text)
    assert all(warning.position for warning in project.warnings)
    services = project.config["services"].items()
    remaining = {name: list(s["depends_on"]) for name, s in services if s.get("depends_on")}
    return remaining, [f"{warning.path}: {warning.message}" for warning in project.warnings]


@pytest.mark.parametrize(("deploy", "driver"), [(STACK, "bridge"), (LIMITED, "overlay")])
def test_a_dependency_on_an_undefined_service_is_dropped_with_a_warning(
    deploy: dict[str, Any], driver: str
) -> None:
    """The other dependencies still order the start."""
    text = build_file(web={"depends_on": ["traefik", "db"]} | deploy, db={})
    text = json.dumps(json.loads(text) | {"networks": {"default": {"driver": driver}}})
    remaining, (warning,) = load_dependencies(text)
    assert remaining == {"web": ["db"]}
    assert warning.startswith("services.web.depends_on.traefik: there is no service 'traefik'")


def test_a_misspelled_dependency_gets_a_did_you_mean_hint() -> None:
    """Swarm runs a stack with a misspelled dependency too."""
    (warning,) = canonical_of(build_file(web={"depends_on": ["redi"]} | STACK, redis={})).warnings
    assert warning.hint == "did you mean 'redis'?"


def test_dependencies_inside_a_cycle_are_dropped_with_a_warning() -> None:
    """Dependencies into and out of the cycle stay."""
    remaining, warnings = load_dependencies(
        build_file(
            a={"depends_on": ["b"]} | STACK,
            b={"depends_on": ["a", "db"]},
            db={"depends_on": ["db"]},
            proxy={"depends_on": ["a"]},
        )
    )
    assert remaining == {"b": ["db"], "proxy": ["a"]}
    assert ["a -> b -> a" in warnings[0], "db -> db" in warnings[1]] == [True, True]


REFUSED = {
    "no deploy": {"web": {"depends_on": ["traefik"]}},
    "a deploy that docker compose implements": {
        "web": {"depends_on": ["migrat"]} | LIMITED,
        "migrate": {},
    },
    "a job": {"web": {"depends_on": ["schema"]} | STACK, "migrate": JOB},
    "a pre_start step": {
        "web": {"depends_on": ["backend"]} | STACK,
        "api": {"pre_start": [{"command": "migrate"}]},
    },
    "a condition": {"web": {"depends_on": {"db": {"condition": "service_healthy"}}} | STACK},
    "a condition elsewhere": {
        "web": {"depends_on": ["backend"]} | STACK,
        "api": {"depends_on": {"migrate": {"condition": "service_completed_successfully"}}},
        "migrate": {},
    },
    "a disabled service": {"web": {"depends_on": ["db"]} | STACK, "db": {"profiles": ["x"]}},
    "a shared namespace": {"web": {"depends_on": ["vpn"], "network_mode": "service:vpn"} | STACK},
    "a cycle without deploy": {"a": {"depends_on": ["web"]}, "web": {"depends_on": ["a"]}},
    "a cycle with a job": {"a": {"depends_on": ["web"]} | JOB, "web": {"depends_on": ["a"]}},
}


@pytest.mark.parametrize("services", REFUSED.values(), ids=REFUSED)
def test_an_unmet_dependency_that_is_unsafe_to_drop_is_an_error(services: dict[str, Any]) -> None:
    """Ignoring it could start an application before its migration."""
    places = places_of(problems_of(build_file(**services)))
    assert any("services.web.depends_on." in place for place in places)


def test_undefined_dependencies_beyond_the_first_100_are_errors() -> None:
    """The rest are errors, so a hostile file cannot print endless warnings."""
    names = [f"other{number}" for number in range(101)]
    (problem,) = problems_of(build_file(web={"depends_on": names} | STACK))
    assert problem.path == "services.web.depends_on.other100"
