"""Every key that the loader itself carries out changes what is loaded."""

from __future__ import annotations

import pytest

from tests.support.compose_cases.files import FOLDER
from tests.unit.dray.compose.key_support.loader_samples import EFFECTS, _loaded


@pytest.mark.parametrize("path", EFFECTS)
def test_each_loader_key_changes_the_project_spec(path: str) -> None:
    """With the key, the cluster is asked for something else than without it."""
    without, with_it = EFFECTS[path]
    assert _loaded(with_it).project != _loaded(without).project


def test_a_build_section_is_returned_with_the_image_name_its_service_runs() -> None:
    """What a service builds comes with the project, under the reference that its tasks run."""
    loaded = _loaded("services: {web: {build: {context: ./src, target: a}}, db: {image: x}}\n")
    [build] = loaded.builds
    assert (build.service, build.options["context"], build.options["target"]) == (
        "web",
        f"{FOLDER}/src",
        "a",
    )
    web = next(each for each in loaded.project.services if each.name == "web")
    assert web.task.container.image.reference == build.image
