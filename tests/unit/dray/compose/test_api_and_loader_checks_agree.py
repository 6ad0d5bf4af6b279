"""The users' API refuses whatever the loader refuses. Both are asked about one project."""

from __future__ import annotations

import json
from typing import Any, Final

import pytest

from dray.compose import Loaded, LoadRequest, load
from dray.compose.schema.support import KEY_SUPPORT_TABLE, VALUE_SUPPORT_TABLE
from dray.compose.schema.value_types import SupportStatus
from dray.errors import InvalidRequest
from dray.scheduler.commands.core.rules.checks import check_project
from tests.support.compose_cases.files import FOLDER, MemoryFiles

# A value for each key that is refused and that a project can hold; of rows below others, the top.
REFUSED: Final[dict[str, Any]] = {
    "networks.*.driver": "macvlan",
    "networks.*.driver_opts": {"com.docker.network.bridge.enable_icc": "false"},
    "secrets.*.driver": "vault",
    "secrets.*.driver_opts": {"path": "a"},
    "services.*.isolation": "hyperv",
    "services.*.credential_spec": {"config": "mine"},
    "services.*.network_mode": "container:abc",
    "services.*.ipc": "container:abc",
    "services.*.pid": "container:abc",
    "services.*.uts": "container:abc",
}
# Refused keys that no project holds: whoever speaks the API cannot ask for them.
NOT_IN_A_PROJECT: Final = {
    "jobs.*.triggers.manual",
    "models",
    "services.*.models",
    "services.*.pre_start[].per_replica",
    "services.*.provider",
    "services.*.external_links",
}
# Values that have a row of their own beside the one that stands for it above.
OTHER_VALUES: Final = {
    "services.*.volumes[]",
}


def a_file(path: str = "", value: object = None) -> dict[str, Any]:
    """Return a file with one service and one of everything, and a value at a path."""
    config: dict[str, Any] = {
        "name": "shop",
        "services": {"web": {"image": "web:1"}},
        "networks": {"back": {}},
        "configs": {"mine": {"content": "a"}},
        "secrets": {"key": {"environment": "KEY"}},
    }
    names = {"services": "web", "networks": "back", "configs": "mine", "secrets": "key"}
    steps, at = path.split("."), config
    for number, step in enumerate(steps[:-1]):
        key = names[steps[number - 1]] if step == "*" else step
        at = at.setdefault(key, {})
    if path:
        at[steps[-1]] = value
    return config


def loaded(config: dict[str, Any], **options: Any) -> Loaded:
    """Return what the loader makes of a file."""
    request = LoadRequest((f"{FOLDER}/compose.yaml",), environment=(("KEY", "k"),), **options)
    result = load(request, MemoryFiles({"compose.yaml": json.dumps(config)}))
    assert isinstance(result, Loaded), result
    return result


def test_the_test_tables_cover_every_refused_key() -> None:
    """A row that is refused is in one of the tables here, or below one."""
    rows = [*KEY_SUPPORT_TABLE, *(each.support for each in VALUE_SUPPORT_TABLE)]
    refused = {each.path for each in rows if each.status is SupportStatus.UNSUPPORTED}
    refused |= {
        each.path
        for each in VALUE_SUPPORT_TABLE
        if each.support.status is SupportStatus.UNSUPPORTED
    }
    known = REFUSED.keys() | NOT_IN_A_PROJECT | OTHER_VALUES
    left = {
        path
        for path in refused
        if not any(path == one or path.startswith((f"{one}.", f"{one}[")) for one in known)
    }
    assert not left - {""}


@pytest.mark.parametrize("path", sorted(REFUSED))
def test_each_key_refused_by_the_loader_is_also_refused_by_the_api(path: str) -> None:
    """The same project without file and line is refused as well, by the name of the key."""
    found = loaded(a_file(path, REFUSED[path]))
    assert found.refusals, "the loader accepts it now: take it out of the table"
    with pytest.raises(InvalidRequest):
        check_project(found.project)
    without = loaded(a_file(path, REFUSED[path]), allow_ignored=True)
    if not without.refusals:  # what is left out is not asked for
        check_project(without.project)


def test_an_ordinary_project_passes_both_loader_and_api_checks() -> None:
    """Nothing of an ordinary project is in the way."""
    found = loaded(a_file())
    assert not found.refusals
    check_project(found.project)


def test_loader_and_api_refuse_a_hostname_over_64_bytes() -> None:
    """Another program that speaks the API is told before anything stops, too."""
    found = loaded(a_file("services.*.hostname", "h" * 65))
    assert [each.path for each in found.refusals] == ["services.web.hostname"]
    with pytest.raises(InvalidRequest, match="65 bytes; the limit is 64"):
        check_project(found.project)


@pytest.mark.parametrize("name", ["../containers/x", "a b", "x", "-data"])
def test_a_volume_name_must_be_valid_for_docker(name: str) -> None:
    """Its own driver refuses others when the first container needs the volume; plugins may not."""
    config = a_file()
    config["volumes"] = {"data": {"name": name}}
    found = loaded(config)
    assert [each.path for each in found.refusals] == ["volumes.data.name"]
    with pytest.raises(InvalidRequest, match="not a valid volume name"):
        check_project(found.project)
    for change in ({"external": True}, {"driver": "plugin"}):
        config["volumes"] = {"data": {"name": name, **change}}
        assert not loaded(config).refusals


@pytest.mark.parametrize(("options", "is_refused"), [({}, True), ({"type": "nfs"}, False)])
def test_replicas_that_cannot_fit_on_their_volumes_node_are_refused(
    options: dict[str, str], *, is_refused: bool
) -> None:
    """A volume on one node, and fewer replicas a node than there are: the rest waits forever."""
    config = a_file("services.*.deploy", {"replicas": 3, "placement": {"max_replicas_per_node": 1}})
    config["services"]["web"]["volumes"] = ["data:/data"]
    config["services"]["backup"] = {"image": "x", "volumes": ["data:/data"]}
    config["volumes"] = {"data": {"driver_opts": options}}
    found = loaded(config)
    assert [each.message for each in found.refusals] == [
        "the data of volume data is on one node, which can run 1 of the 3 replicas"
    ] * is_refused
