"""Every message about a file names its source position."""

from __future__ import annotations

from typing import Final

from dray.compose import Loaded, LoadRequest, Rejected, load
from dray.model import Affinity, AffinityTarget, PackingPolicy

TEXT: Final = """\
name: shop
x-dray: {version: 1, policy: spread}
services:
  web:
    image: nginx
    external_links: [db]
    ports:
      - "8080:80"
      - "8080:81"
    x-dray:
      singleton: ${P:-true}
      affinity: [db]
    deploy:
      placement:
        constraints:
          - node.labels.a == b
          - node.label.x == y
    configs: [c]
  db:
    image: postgres
    attach: false
configs:
  c: {file: ./missing}
"""


class _Files:
    """One file, in memory."""

    def __init__(self, text: str) -> None:
        self.text = text

    def read(self, path: str, bytes_max: int) -> bytes | None:
        """Return the file."""
        return self.text.encode()[: bytes_max + 1] if self.exists(path) else None

    def exists(self, path: str) -> bool:
        """Return whether it is the one."""
        return path == "/p/compose.yaml"


def _load(text: str, *, allow_ignored: bool = False) -> Loaded | Rejected:
    request = LoadRequest(files=("/p/compose.yaml",), allow_ignored=allow_ignored)
    return load(request, _Files(text))


def test_refused_and_ignored_keys_have_file_line_and_column() -> None:
    """Each key that cannot be carried out is named where it stands."""
    result = _load(TEXT)
    assert isinstance(result, Loaded)
    told = {each.path: str(each.position) for each in result.refusals}
    assert told == {
        "services.web.external_links": "/p/compose.yaml:6:5",
        "services.web.ports[1]": "/p/compose.yaml:9:9",
        "services.web.deploy.placement.constraints[1]": "/p/compose.yaml:17:13",
        "configs.c.file": "/p/compose.yaml:23:13",
    }
    assert [str(each.position) for each in result.ignored] == ["/p/compose.yaml:21:13"]


def test_interpolated_x_dray_values_reach_the_project_spec() -> None:
    """Interpolated x-dray words and all else arrive in the model."""
    result = _load(TEXT)
    assert isinstance(result, Loaded)
    _, web = result.project.services
    assert result.project.policy is PackingPolicy.SPREAD
    assert web.dray.singleton is True
    assert web.dray.affinities == (Affinity(AffinityTarget.SERVICE, "db"),)


def test_allow_ignored_still_refuses_invalid_ports_constraints_and_missing_files() -> None:
    """What contradicts itself cannot be ignored: a constraint, a missing file."""
    result = _load(TEXT, allow_ignored=True)
    assert isinstance(result, Loaded)
    assert [each.path for each in result.refusals] == [
        "services.web.ports[1]",
        "services.web.deploy.placement.constraints[1]",
        "configs.c.file",
    ]
    assert [each.path for each in result.ignored] == [
        "services.web.external_links",
        "services.db.attach",
    ]
    _, web = result.project.services
    assert web.dray.singleton is True


def test_an_x_dray_typo_rejects_the_file_and_is_listed_with_the_other_errors(check_text) -> None:
    """It is told with its place and what was meant, among the faults of the file."""
    result = _load(TEXT.replace("singleton: ${P:-true}", "singletn: true"))
    assert isinstance(result, Rejected)
    assert [f"{each.position}: {each.path}" for each in result.problems] == [
        "/p/compose.yaml:9:9: services.web.ports[1]",
        "/p/compose.yaml:11:17: services.web.x-dray.singletn",
        "/p/compose.yaml:17:13: services.web.deploy.placement.constraints[1]",
        "/p/compose.yaml:23:13: configs.c.file",
    ]
    check_text(result.problems[1])
