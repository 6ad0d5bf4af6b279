"""The projects of the compared applications stay deployable, though CI runs only one of them."""

import shutil

import pytest

from benchmarks.applications.catalog import APPLICATIONS
from benchmarks.applications.installation import apply_edits
from dray.compose import LoadRequest, load
from dray.files import DiskFiles


@pytest.mark.parametrize("name", APPLICATIONS)
def test_each_release_loads_and_differs_from_the_others(name, tmp_path):
    """A bad release must fail when it runs, rather than when its file is read."""
    application = APPLICATIONS[name]
    shutil.copytree(application.directory, tmp_path, dirs_exist_ok=True)
    configured = [application.configuration_edit]
    released = [*configured, application.good_release]
    projects = []
    for edits in (configured, released, *([*released, bad] for bad in application.bad_releases)):
        for edit in edits:
            text = apply_edits(application.directory, edit.path, dict.fromkeys(edits, 1))
            (tmp_path / edit.path).write_text(text)
        project = load(LoadRequest((str(tmp_path / "compose.yaml"),)), DiskFiles()).project
        assert project not in projects
        projects.append(project)
