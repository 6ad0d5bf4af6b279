"""A new `x-dray` key fails here until `changes/diff.py` and `export.py` know it."""

from __future__ import annotations

import re

import pytest

from dray.compose.changes.diff import diff_projects
from dray.compose.export import export_project
from dray.compose.schema.support import KEY_SUPPORT_TABLE
from tests.unit.dray.compose.key_support.daemon_samples import SERVICE, TOP, projected

KEYS = {row.path.replace("[]", "") for row in KEY_SUPPORT_TABLE}
MAPPINGS = {key for key in KEYS if key.endswith((".environment", ".headers", ".labels", ".users"))}
PATHS = [path for path in (*SERVICE, *TOP) if "x-dray" in path]


def build_projects(path):
    """Return a project without the key's sample value, and one with it."""
    if path in SERVICE:
        return [projected(service).project for service in SERVICE[path]]
    return [projected({}, **top).project for top in TOP[path]]


def find_unknown_keys(paths):
    """Return the paths below `x-dray` that no file may have; a mapping's own keys are free."""
    keys = {re.sub(r"^(\w+s)\.[^.]+\.", r"\1.*.", path) for path in paths if "x-dray" in path}
    keys = {re.sub(r"^x-dray\.backup\[.*\]", "volumes.*.x-dray.backup", key) for key in keys}
    return {key for key in keys - KEYS if key.rpartition(".")[0] not in MAPPINGS}


@pytest.mark.parametrize("path", PATHS)
def test_a_diff_names_the_key_as_a_file_has_it(path):
    """Without a row in the table of paths, it would show the name of the model's field."""
    diff = diff_projects(*build_projects(path))
    changes = [*diff.changes, *(change for service in diff.services for change in service.changes)]
    assert changes
    assert not find_unknown_keys(change.path for change in changes)


def list_keys(value, prefix=""):
    """Yield the path of each key in an exported file."""
    if isinstance(value, list):
        for item in value:
            yield from list_keys(item, prefix)
    elif isinstance(value, dict):
        for key, item in value.items():
            yield f"{prefix}{key}"
            yield from list_keys(item, f"{prefix}{key}.")


@pytest.mark.parametrize("path", PATHS)
def test_an_export_has_the_key_as_a_file_has_it(path):
    """Deploying the exported file would otherwise drop the setting, or be refused."""
    without, exported = map(export_project, build_projects(path))
    assert exported != without
    assert not find_unknown_keys(list_keys(exported))
