"""Compose gets the secrets and host names that the containers had in the cluster."""

from __future__ import annotations

import json
import os
from dataclasses import replace
from pathlib import Path

import pytest

from dray.compose import LoadRequest, load
from dray.files import DiskFiles
from dray.host.export.core import ExportPlan, add_hostnames
from dray.host.export.record import DepartureRecord, read_record
from dray.host.export.secret_files import (
    SecretFile,
    add_secrets,
    locate_secrets,
    name_secret_file,
    read_secret_file,
    remove_secret_files,
    save_secret_files,
)
from dray.host.layout import HostLayout
from dray.utils.atomic_files import write_file

SAVED = SecretFile(b"current", 0o400, os.getuid(), os.getgid())
NAME = name_secret_file("shop", "/run/secrets/pw", "db")


@pytest.fixture
def layout(tmp_path):
    """A host without files."""
    (tmp_path / "var/lib").mkdir(parents=True)
    return HostLayout(tmp_path)


def load_shop(directory, services, **sections):
    """Load a project from a directory."""
    services = {name: {"image": "x", **keys} for name, keys in services.items()}
    file = directory / "compose.yaml"
    file.write_text(json.dumps({"name": "shop", "services": services, **sections}))
    return load(LoadRequest((str(file),), environment=(("PW", "current"),)), DiskFiles())


def export(layout, source, saved):
    """Return the plan for one secret, and the saved files that are not needed."""
    mount = {"source": "key", "target": "pw"}
    loaded = load_shop(layout.root, {"db": {"secrets": [mount]}}, secrets={"key": source})
    save_secret_files(layout, saved)
    plan = ExportPlan()
    return plan, add_secrets(plan, loaded, locate_secrets(layout), frozenset(saved))


@pytest.mark.parametrize(
    "source",
    [
        {"file": "absent"},
        {"file": "old"},
        {"file": "open"},
        {"environment": "X"},
        {"external": True},
    ],
)
def test_a_value_or_mode_that_only_the_cluster_had_is_mounted(layout, source):
    """The project's own files stay."""
    write_file(layout.root / "old", b"old", 0o600)
    write_file(layout.root / "open", b"current", 0o644)
    plan, duplicates = export(layout, source, {NAME: SAVED})
    path = locate_secrets(layout) / "shop/db@pw"
    with_new_key = {  # Compose would merge a `file` with the variable
        "secrets": {"key.exported-1": {"file": str(path)}},
        "services": {"db": {"secrets": [{"source": "key.exported-1", "target": "pw"}]}},
    }
    with_same_key = {"secrets": {"key": {"file": str(path)}}}
    assert plan.override == (with_same_key if "file" in source else with_new_key)
    assert (read_secret_file(path), duplicates, plan.problems) == (SAVED, [], [])
    assert locate_secrets(layout).stat().st_mode & 0o777 == 0o700


@pytest.mark.parametrize(
    ("source", "mode"), [({"file": "same"}, 0o400), ({"environment": "PW"}, 0o444)]
)
def test_a_secret_that_the_project_has_needs_no_copy(layout, source, mode):
    """So that users go on editing the file that they know."""
    write_file(layout.root / "same", b"current", 0o600)
    plan, duplicates = export(layout, source, {NAME: replace(SAVED, mode=mode)})
    assert (plan.override, plan.notes, duplicates) == ({}, [], [locate_secrets(layout) / NAME])


def test_a_secret_of_a_removed_project_gets_the_mode_of_the_projects_file(layout):
    """After `dray down` the cluster has only its value."""
    write_file(layout.root / "old", b"old", 0o400)
    name = name_secret_file("shop", "key")
    plan, _ = export(layout, {"file": "old"}, {name: replace(SAVED, mode=0o444)})
    assert read_secret_file(Path(plan.override["secrets"]["key"]["file"])) == SAVED


def test_no_copy_outlives_the_export_if_the_projects_have_the_values(layout):
    """Also after `dray down`. The directory goes with its last file."""
    write_file(layout.root / "same", b"current", 0o600)
    saved = {name_secret_file(project, "key"): SAVED for project in ("shop", "blog")}
    root, (plan, duplicates) = locate_secrets(layout), export(layout, {"file": "same"}, saved)
    assert (plan.override, remove_secret_files(root, duplicates)) == ({}, ["blog"])
    assert (remove_secret_files(root, [root / "blog/@key"]), root.exists()) == ([], False)


def test_services_with_different_access_get_different_files(layout):
    """One keeps the project's file."""
    write_file(layout.root / "same", b"current", 0o600)
    services = {name: {"secrets": ["pw"]} for name in ("db", "web")}
    loaded = load_shop(layout.root, services, secrets={"pw": {"file": "same"}})
    saved = {NAME: SAVED, "shop/web@pw": replace(SAVED, mode=0o444)}
    save_secret_files(layout, saved)
    plan = ExportPlan()
    add_secrets(plan, loaded, locate_secrets(layout), frozenset(saved))
    assert [list(section) for section in plan.override.values()] == [["pw.exported-1"], ["web"]]


def test_a_secret_that_was_not_saved_is_never_passed_over(layout):
    """Without any value the export is refused; the project's value may be outdated."""
    assert "secret key of db" in export(layout, {"file": "absent"}, {})[0].problems[0]
    assert "may be old" in export(layout, {"environment": "PW"}, {})[0].notes[0]


def test_a_later_departure_overwrites_no_value(layout):
    """Compose may still use it, and no target leads out of the directory."""
    name = name_secret_file("shop", "/../../etc/passwd", "db")
    for content in (b"first", b"second", b"second"):
        save_secret_files(layout, {name: replace(SAVED, content=content)})
    values = [path.read_bytes() for path in (locate_secrets(layout) / "shop").iterdir()]
    assert sorted(values) == [b"first", b"second"]


def test_services_with_data_keep_their_host_names(tmp_path):
    """Unless the file has one, or Docker or Compose allows none."""
    data = {"volumes": ["/srv/data:/data"]}
    services = {
        "queue": data,
        "imported": data,
        "vpn": {},
        "guest": {**data, "network_mode": "service:vpn"},
        "stateless": {"volumes": ["/srv/data:/data:ro"]},
        "named": {**data, "hostname": "a"},
        "host": {**data, "network_mode": "host"},
        "scaled": {**data, "scale": 2},
    }
    plan, recorded = ExportPlan(), {"imported": "0123456789ab", "named": "old"}
    add_hostnames(plan, load_shop(tmp_path, services).project, services, recorded)
    names = {name: keys["hostname"] for name, keys in plan.override["services"].items()}
    assert names == {"queue": "queue-1", "imported": "0123456789ab", "vpn": "vpn-1"}
    assert any(note.startswith("warning: scaled") for note in plan.notes)


def test_the_record_of_an_earlier_release_is_read(layout):
    """It has neither secrets nor host names."""
    stored = {"node_id": "n", "current_nodes": {}, "exported_paths": {}, "bind_paths": ["/a"]}
    (layout.root / "var/lib/dray-volumes.json").write_text(json.dumps(stored))
    assert read_record(layout) == DepartureRecord("n", bind_paths=["/a"])
