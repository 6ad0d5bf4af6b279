"""A daemon never uses a part of its settings file."""

import pytest

from dray.daemon.settings import CONFIG_FILE_BYTES_MAX
from dray.errors import InvalidRequest
from dray.node.settings import NodeSettings


def test_a_settings_file_beyond_the_limit_is_refused(tmp_path):
    """The part that is read may be valid TOML, and lack the settings at the end."""
    path = tmp_path / "node.toml"
    path.write_text("#" * CONFIG_FILE_BYTES_MAX + '\nname = "n1"\n')
    with pytest.raises(InvalidRequest, match="is larger than"):
        NodeSettings.load([], {}, default_file=path)
