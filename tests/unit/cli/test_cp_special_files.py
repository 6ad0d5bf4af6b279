"""`dray cp` creates no special files on the user's machine."""

import io
import tarfile

from dray.cli.workflows.storage.file_copy import _extract_member


def test_a_named_pipe_from_a_container_does_not_replace_a_file(tmp_path):
    """It is skipped, as devices are."""
    (tmp_path / "notes").write_text("mine")
    pipe, file = tarfile.TarInfo("notes"), io.BytesIO()
    pipe.type = tarfile.FIFOTYPE
    with tarfile.open(fileobj=file, mode="w") as archive:
        archive.addfile(pipe)
    file.seek(0)
    with tarfile.open(fileobj=file) as archive:
        _extract_member(archive, archive.getmember("notes"), tmp_path)
    assert (tmp_path / "notes").is_file()
    assert (tmp_path / "notes").read_text() == "mine"
