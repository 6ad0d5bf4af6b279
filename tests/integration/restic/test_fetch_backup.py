"""Tests how `dray cluster restore-state --from` finds a cluster's backup in a real repository."""

import argparse
import time
from types import SimpleNamespace

import pytest

from dray.cli.commands.cluster import restore_state
from dray.errors import NotFound, UsageError
from tests.support.servers.restic import PASSWORD, create_repository, open_repository, run


def test_the_newest_backup_is_fetched_unless_clusters_share_the_target(tmp_path, monkeypatch):
    """A node:// URL is a directory of this host, and one passphrase opens both layers."""
    target = create_repository(tmp_path / "target")
    (tmp_path / "passphrase").write_text(f"{PASSWORD}\n")
    restored = []

    def save(cluster, unix_s, *tags):
        async def produce():
            yield b"%d" % unix_s

        options = {"tags": ["dray", "kind=cluster", f"cluster={cluster}", *tags], "unix_s": unix_s}
        repository = open_repository(tmp_path, target)
        return run(repository.back_up_stream(produce(), "cluster.backup", host="h", **options))

    def record(path, secret, *_, **__):
        restored.append((path.read_text(), secret))
        return SimpleNamespace(backup_created_unix_s=1, previous_data_directory=None)

    def fetch(*flags):
        parser = argparse.ArgumentParser()
        restore_state.add_arguments(parser)
        flags += ("--from", f"node://lost{target}", "--address", "192.0.2.1")
        args = parser.parse_args([*flags, f"--passphrase-file={tmp_path}/passphrase"])
        restore_state.run(args, SimpleNamespace(out=None, warn=print, unix_s=time.time))
        return restored.pop()

    monkeypatch.setattr("dray.host.store.restore.restore_backup", record)
    first = save("a", 100).snapshot_id[:8]
    save("a", 200, "generation=2", "instance=1")  # after a quorum recovery
    assert fetch() == ("200", PASSWORD)
    with pytest.raises(NotFound, match=first):
        fetch("--at", "1970-01-01T00:01Z")
    save("a", 250, "generation=2", "instance=rehearsal")
    with pytest.raises(UsageError, match=r"2 clusters(.|\n)*cluster a \(rehearsal\)"):
        fetch()
    save("b", 300)
    with pytest.raises(UsageError, match=f"cluster a: {first}"):
        fetch()
    assert fetch("--at", first) == ("100", PASSWORD)
