"""An export sets aside what was at a volume's path, except the paths that must stay."""

import asyncio

import pytest

from dray.host.export.core import LeftVolume
from dray.host.export.paths import export_path


def read_files(directory):
    """Return the content of each file below a directory."""
    files = (path for path in directory.rglob("*") if path.is_file())
    return {str(path.relative_to(directory)): path.read_text() for path in files}


@pytest.mark.parametrize("is_kept", [False, True])
def test_the_earlier_files_are_set_aside_unless_they_are_kept(tmp_path, is_kept):
    """A kept file also takes precedence over the volume's."""
    source, place = tmp_path / "volume", tmp_path / "data"
    for directory, text in ((source, "new"), (place, "old")):
        (directory / "sub").mkdir(parents=True)
        (directory / "sub/table").write_text(text)
        (directory / "compose.yaml").write_text(text)
    volume = LeftVolume("shop_data", "shop", "./data", str(source))
    aside = asyncio.run(export_path(volume, place, [place / "compose.yaml"] if is_kept else []))
    assert read_files(place) == {"sub/table": "new", "compose.yaml": "old" if is_kept else "new"}
    assert read_files(aside) == {"sub/table": "old"} | ({} if is_kept else {"compose.yaml": "old"})
