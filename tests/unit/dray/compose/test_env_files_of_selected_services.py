"""A command that names services needs only their env files."""

import pytest

from dray.compose import Loaded, LoadRequest, load
from dray.files import DiskFiles


@pytest.mark.parametrize(
    ("keys", "names", "is_partial", "loads"),
    [
        ("", ("web",), True, True),
        ("", ("web",), False, False),
        ("", (), True, False),
        ("", ("db-pre-start-1",), True, False),
        ("links: [db]", ("web",), True, False),
        ("network_mode: 'service:db'", ("web",), True, False),
        ("network_mode: 'container:shop-db-1'", ("web",), True, False),
    ],
)
def test_a_missing_env_file_fails_only_for_selected_services(
    tmp_path, keys, names, is_partial, loads
):
    """A service that may be deployed never loses its variables."""
    path = tmp_path / "compose.yaml"
    path.write_text(f"services: {{db: {{image: x, env_file: no}}, web: {{image: x, {keys}}}}}")
    request = LoadRequest((str(path),), "shop", services=names, is_partial=is_partial)
    assert isinstance(load(request, DiskFiles()), Loaded) is loads
