"""The JSON Schema accepts valid files, rejects invalid ones, and has every key."""

from __future__ import annotations

import io
import json
from typing import Any

import pytest

from dray.cli.app import main
from dray.compose.schema.json_schema import JSON_SCHEMA_DIALECT, compose_schema
from dray.compose.schema.keys import key_paths
from dray.compose.schema.xdray_keys import PROJECT_KEYS, SERVICE_KEYS
from tests.support.json_schema import violations

SCHEMA = compose_schema()

GOOD: dict[str, Any] = {
    "name": "shop",
    "x-common": {"anything": [1]},
    "x-dray": {"version": 1, "gang": True},
    "services": {
        "web": {
            "image": "nginx:${TAG:-1}",
            "command": "serve --fast",
            "ports": ["80:80", 443, {"target": 8080, "published": "9000-9010"}],
            "environment": ["A=1", "B"],
            "depends_on": ["db"],
            "deploy": {"replicas": "${N}", "resources": {"limits": {"cpus": "0.5"}}},
            "healthcheck": {"test": ["CMD", "x"], "interval": "3s"},
            "ulimits": {"nofile": {"soft": 1, "hard": 2}, "nproc": 5},
            "volumes": ["data:/data", {"type": "tmpfs", "target": "/t"}],
            "x-dray": {
                "schedule": {"cron": "@daily"},
                "affinity": ["db", {"node_label": "disk=ssd"}],
                "priority": "${P}",
                "gpu": {"fraction": 0.5},
                "disk": "1g",
            },
        },
        "db": {"image": "postgres", "networks": {"back": None}, "build": "."},
    },
    "networks": {"back": None},
    "volumes": {"data": {"driver": "local"}},
}


def test_a_valid_file_matches_the_schema() -> None:
    """Short and long forms, variables and extensions satisfy the schema."""
    assert list(violations(GOOD, SCHEMA)) == []


@pytest.mark.parametrize(
    ("service", "place"),
    [
        ({"imagee": "x"}, "imagee"),
        ({"ports": "80"}, "ports"),
        ({"deploy": {"replica": 1}}, "deploy.replica"),
        ({"volumes": [{"type": "nfs"}]}, "volumes[0]"),
        ({"healthcheck": {"test": 5}}, "healthcheck.test"),
        ({"depends_on": {"db": {"condition": "ready"}}}, "depends_on"),
        ({"oom_score_adj": -5000}, "oom_score_adj"),
        ({"x-dray": {"singelton": True}}, "x-dray.singelton"),
        ({"x-dray": {"policy": "pack"}}, "x-dray.policy"),
        ({"x-dray": {"autoscale": {"min": 1}}}, "x-dray.autoscale"),
        ({"x-dray": {"priority": 5000}}, "x-dray.priority"),
        ({"x-dray": {"tolerations": [{"effect": "no_execute"}]}}, "x-dray.tolerations"),
    ],
)
def test_a_mistake_violates_the_schema_at_its_path(service: dict[str, Any], place: str) -> None:
    """A misspelt key, a wrong type or a wrong choice violates the schema where it stands."""
    found = list(violations({"services": {"web": {"image": "x", **service}}}, SCHEMA))
    assert found
    assert all(each.startswith(f"$.services.web.{place}") for each in found)


def _described(schema: Any, path: str = "") -> dict[str, str]:
    """Return the description of every key of a schema by its path."""
    found: dict[str, str] = {}
    for name, inner in schema.get("properties", {}).items():
        below = f"{path}.{name}" if path else name
        found[below] = inner.get("description", "")
        found |= _described(inner, below)
    if isinstance(schema.get("additionalProperties"), dict):
        found |= _described(schema["additionalProperties"], f"{path}.*")
    if "items" in schema:
        found |= _described(schema["items"], f"{path}[]")
    return found


def test_the_schema_describes_every_compose_and_x_dray_key() -> None:
    """The schema has every key of Compose and every word of x-dray, with its treatment."""
    found = _described(SCHEMA)
    words = {f"x-dray.{word.name}" for word in PROJECT_KEYS}
    words |= {f"services.*.x-dray.{word.name}" for word in SERVICE_KEYS}
    assert {path for path, _ in key_paths()} | words <= set(found)
    assert [path for path, text in found.items() if not text] == []


def test_descriptions_say_whether_a_key_is_supported_ignored_or_refused() -> None:
    """Supported, ignored and refused keys are told apart."""
    described = _described(SCHEMA)
    assert described["services.*.restart"] == "Supported."
    assert described["services.*.scale"] == "Older form of deploy.replicas."
    assert described["services.*.attach"].startswith("Has no effect: ")
    assert described["services.*.provider"].startswith("Refused: ")


def test_the_schema_command_prints_the_schema(capsys: pytest.CaptureFixture[str]) -> None:
    """`dray schema` prints the schema as JSON."""
    assert main(["schema"], {}) == 0
    printed = json.load(io.StringIO(capsys.readouterr().out))
    assert printed == SCHEMA
    assert printed["$schema"] == JSON_SCHEMA_DIALECT
