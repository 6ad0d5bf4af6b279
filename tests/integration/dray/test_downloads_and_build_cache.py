"""Downloads are verified, and a build's steps are cached completely or not at all."""

import asyncio
import hashlib
import http.server
import io
import os
import threading
import zipfile
from types import SimpleNamespace

import pytest

from dray.bundle.builder import go_toolchain
from dray.bundle.builder.workspace import BuildError, Workspace
from dray.cli.workflows.remote.bundles import resolve_bundles
from dray.errors import InvalidRequest, Unavailable, UsageError
from tests.unit.cli.bundles import make_bundle


@pytest.fixture
def server():
    """Serve `responses` in order: the status, the body, and how many bytes are missing."""

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            status, body, missing_bytes = self.server.responses.pop(0)
            self.send_response(status)
            self.send_header("Content-Length", str(len(body) + missing_bytes))
            self.send_header("Location", "/moved")
            self.end_headers()
            self.wfile.write(body)

    with http.server.HTTPServer(("127.0.0.1", 0), Handler) as made:
        made.url = f"http://ann:secret@127.0.0.1:{made.server_port}"
        thread = threading.Thread(target=made.serve_forever, args=(0.01,))
        thread.start()
        yield made
        made.shutdown()
        thread.join()


@pytest.fixture
def workspace(tmp_path):
    """Return an empty cache."""
    return Workspace({"DRAY_BUNDLE_CACHE": str(tmp_path / "cache")}, print)


def test_a_bundle_by_url_is_verified_retried_and_cached(server, workspace, tmp_path):
    """No message shows the URL's password or signature."""
    content, printed = make_bundle(tmp_path, "1.0.0").read_bytes(), []
    context = SimpleNamespace(settings=workspace, warn=printed.append)
    url = f"{server.url}/bundle?secret#sha256={hashlib.sha256(content).hexdigest().upper()}"
    for text, responses, kind in (
        (server.url, [], UsageError),
        (url, [(200, content + b"!", 0)], InvalidRequest),
        (url, [(404, b"", 0)] * 3, Unavailable),
    ):
        server.responses = responses
        with pytest.raises(kind) as raised:
            asyncio.run(resolve_bundles(context, [text]))
        printed.append(str(raised.value))
    server.responses = [(200, content[:5], 9), (302, b"", 0), (200, content, 0)]
    files = asyncio.run(resolve_bundles(context, [url, url]))
    assert [file.read_bytes() for file in files] == [content, content]
    assert "secret" not in str(printed)


def test_the_macos_go_toolchain_must_match_its_pinned_checksum(
    server, workspace, tmp_path, monkeypatch
):
    """It comes from the user's module proxy."""
    monkeypatch.setattr(go_toolchain, "find_local_platform", lambda: ("darwin", "arm64"))
    workspace.environment["GOPROXY"] = f"{server.url},direct"
    with zipfile.ZipFile(content := io.BytesIO(), "w") as archive:
        archive.writestr("go@v1.darwin-arm64/bin/go", "program")
    server.responses = [(200, content.getvalue(), 0)] * 2
    with pytest.raises(BuildError, match="checksum"):
        go_toolchain.fetch_toolchain(workspace, tmp_path / "go", {})
    pin = ["go", "v1.darwin-arm64", go_toolchain.hash_module(content)]
    monkeypatch.setattr(go_toolchain, "read_pins", lambda name: [pin])
    go_toolchain.fetch_toolchain(workspace, tmp_path / "go", {})
    assert (tmp_path / "go/bin/go").stat().st_mode & 0o100


def test_a_cancelled_step_stops_its_tool_and_leaves_no_result(workspace):
    """The next build repeats the step, once; an unused result is pruned."""

    def cancel(directory):
        (directory / "half").touch()
        workspace.cancelled.set()
        workspace.run("sleep", "600")

    with pytest.raises(BuildError, match="cancelled"):
        workspace.build_once("step", 1, cancel)
    result = workspace.build_once("step", 1, lambda directory: (directory / "whole").touch())
    workspace.prune()
    assert os.listdir(workspace.build_once("step", 1, cancel)) == ["whole"]
    os.utime(result, (1, 1))
    workspace.prune()
    assert not result.exists()
