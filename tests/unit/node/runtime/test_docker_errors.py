"""Classification of the messages of real engines."""

from __future__ import annotations

import pytest

from dray.node.runtime.docker.core.errors import (
    MESSAGE_LENGTH_MAX,
    classify_engine_error,
    classify_pull_error,
)
from dray.node.runtime.interface import RefusalKind

OCI = "failed to create shim task: OCI runtime create failed: runc create failed: "
START = OCI + "unable to start container process: "
OURS = "0123456789abcdef"

# Sentences of Docker 20.10.24 with runc 1.1.5 unless another version is named.
SAID = (
    (400, START + 'exec: "/nope": stat /nope: no such file or directory: unknown',
     RefusalKind.COMMAND_NOT_FOUND, False),
    (400, START + 'exec: "nope": executable file not found in $PATH: unknown',
     RefusalKind.COMMAND_NOT_FOUND, False),
    (400, START + 'exec: "/etc/passwd": permission denied: unknown',
     RefusalKind.COMMAND_NOT_EXECUTABLE, False),
    (400, START + 'exec: "/etc": is a directory: unknown',  # runc 1.2
     RefusalKind.COMMAND_NOT_EXECUTABLE, False),
    (400, "exec /bin/app: exec format error: unknown", RefusalKind.COMMAND_NOT_EXECUTABLE, False),
    (409, 'Conflict. The container name "/a" is already in use by container "b". You have to '
     "remove (or rename) that container to be able to reuse that name.",
     RefusalKind.NAME_TAKEN, True),
    (404, "No such image: web:1", RefusalKind.IMAGE_NOT_FOUND, False),
    (404, "image with reference web:1 was found but does not match the specified platform: wanted "
     "linux/arm64, actual: linux/amd64", RefusalKind.WRONG_PLATFORM, False),
    (404, "image with reference web:1 was found but does not provide the specified platform "
     "(linux/s390x)", RefusalKind.WRONG_PLATFORM, False),  # containerd's image store, 28 and 29
    (400, 'invalid mount config for type "bind": bind source path does not exist: /a',
     RefusalKind.MOUNT_MISSING, False),
    (500, 'error gathering device information while adding custom device "/dev/a": no such file '
     "or directory", RefusalKind.DEVICE_MISSING, False),
    (500, 'could not select device driver "nvidia" with capabilities: [[gpu]]',
     RefusalKind.DEVICE_MISSING, False),
    (500, "driver failed programming external connectivity on endpoint a (b): Bind for "
     "0.0.0.0:80 failed: port is already allocated", RefusalKind.PORT_TAKEN, True),
    (500, "driver failed programming external connectivity on endpoint a (b): Error starting "
     "userland proxy: listen tcp4 0.0.0.0:80: bind: address already in use",
     RefusalKind.PORT_TAKEN, True),
    (403, "Address already in use", RefusalKind.ADDRESS_TAKEN, True),
    (404, "network dray not found", RefusalKind.NETWORK_MISSING, False),
    (404, "No such container: other", RefusalKind.NETWORK_MISSING, False),
    (404, f"No such container: {OURS}", RefusalKind.NOT_FOUND, False),
    (409, f"container {OURS} is marked for removal and cannot be started",
     RefusalKind.NOT_FOUND, False),
    (404, "get data: no such volume", RefusalKind.VOLUME_MISSING, False),
    (500, "mkdir /var/lib/docker/overlay2/a: no space left on device", RefusalKind.DISK_FULL, True),
    (500, "unable to find user ghost: no matching entries in passwd file",
     RefusalKind.INVALID, False),
    (500, "Decoding seccomp profile failed: invalid character '/' looking for beginning of value",
     RefusalKind.INVALID, False),
    (500, OCI + 'sysctl "kernel.a" is not in a separate kernel namespace: unknown',
     RefusalKind.INVALID, False),
    (500, OCI + "wrong rlimit value: RLIMIT_A: unknown", RefusalKind.INVALID, False),
    (500, "Invalid isolation: \"hyperv\" - linux only supports 'default'",
     RefusalKind.INVALID, False),
    (400, "No command specified", RefusalKind.INVALID, False),
    (400, "Unknown runtime specified nope", RefusalKind.INVALID, False),
    (500, "something that nobody has seen", RefusalKind.OTHER, False),
)  # fmt: skip

PULL_SAID = (
    (404, "manifest for reg:5000/web:2 not found: manifest unknown: manifest unknown",
     RefusalKind.IMAGE_NOT_FOUND, False),
    (404, "pull access denied for web, repository does not exist or may require 'docker login': "
     "denied: requested access to the resource is denied", RefusalKind.IMAGE_NOT_FOUND, False),
    (500, 'Head "http://reg:5000/v2/web/manifests/1": no basic auth credentials',
     RefusalKind.IMAGE_DENIED, False),
    (500, "unauthorized: authentication required", RefusalKind.IMAGE_DENIED, False),
    (500, 'Get "http://127.0.0.1:1/v2/": dial tcp 127.0.0.1:1: connect: connection refused',
     RefusalKind.REGISTRY_UNREACHABLE, True),
    (500, 'Get "https://a.invalid/v2/": dial tcp: lookup a.invalid on 10.0.0.1:53: no such host',
     RefusalKind.REGISTRY_UNREACHABLE, True),
    (500, 'Get "https://reg/v2/": http: server gave HTTP response to HTTPS client',
     RefusalKind.REGISTRY_UNREACHABLE, True),
    (500, 'Get "https://reg/v2/": x509: certificate signed by unknown authority',
     RefusalKind.REGISTRY_UNREACHABLE, True),
    (500, "toomanyrequests: You have reached your pull rate limit.",
     RefusalKind.REGISTRY_UNREACHABLE, True),
    (0, "unexpected EOF", RefusalKind.REGISTRY_UNREACHABLE, True),
    (404, "no matching manifest for linux/arm64 in the manifest list entries",
     RefusalKind.WRONG_PLATFORM, False),
    (0, "failed to register layer: Error processing tar file(exit status 1): write /a: no space "
     "left on device", RefusalKind.DISK_FULL, True),
    (400, "invalid reference format: repository name must be lowercase",
     RefusalKind.INVALID, False),
    (0, "something that nobody has seen", RefusalKind.OTHER, False),
    (500, "received unexpected HTTP status: 502 Bad Gateway",
     RefusalKind.REGISTRY_UNREACHABLE, True),
    (500, "error parsing HTTP 429 response body: invalid character '<' looking for beginning of "
     'value: "<html>\\n"', RefusalKind.REGISTRY_UNREACHABLE, True),
    (500, "error parsing HTTP 403 response body: invalid character '<' looking for beginning of "
     'value: "<html>\\n"', RefusalKind.IMAGE_DENIED, False),
    (500, "error parsing HTTP 404 response body: invalid character '<' looking for beginning of "
     'value: "<html>\\n"', RefusalKind.IMAGE_NOT_FOUND, False),
    (500, "unknown: <html>\r\n<head><title>404 Not Found</title></head>\r\n<body>\r\n",
     RefusalKind.IMAGE_NOT_FOUND, False),
    (0, "error pulling image configuration: download failed after attempts=1: unknown blob",
     RefusalKind.IMAGE_NOT_FOUND, False),
)  # fmt: skip

# Docker 28.5.2 and 29.7.2 with containerd's image store.
_HEAD = (
    'unknown: failed to resolve reference "reg:5000/web:1": unexpected status from HEAD request to '
    "http://reg:5000/v2/web/manifests/1: "
)
_BLOB = "failed to copy: httpReadSeeker: failed open: "
CONTAINERD_SAID = (
    (500, _HEAD + "401 Unauthorized", RefusalKind.IMAGE_DENIED, False),
    (500, _HEAD + "403 Forbidden", RefusalKind.IMAGE_DENIED, False),
    (500, _HEAD + "429 Too Many Requests", RefusalKind.REGISTRY_UNREACHABLE, True),
    (500, _HEAD + "502 Bad Gateway", RefusalKind.REGISTRY_UNREACHABLE, True),
    (500, _HEAD + "504 Gateway Timeout", RefusalKind.REGISTRY_UNREACHABLE, True),
    (404, 'failed to resolve reference "reg:5000/eof:1": reg:5000/eof:1: not found',
     RefusalKind.IMAGE_NOT_FOUND, False),
    (500, 'failed to resolve reference "reg/denied:1": failed to do request: Head '
     '"https://reg/v2/denied/manifests/1": dial tcp 127.0.0.1:1: connect: connection refused',
     RefusalKind.REGISTRY_UNREACHABLE, True),
    (0, f"unknown: {_BLOB}unexpected status from GET request to http://reg/v2/a/blobs/sha256:d1: "
     "503 Service Unavailable", RefusalKind.REGISTRY_UNREACHABLE, True),
    (0, f"{_BLOB}could not fetch content descriptor sha256:d17d "
     "(application/vnd.docker.container.image.v1+json) from remote: not found",
     RefusalKind.IMAGE_NOT_FOUND, False),
    (0, "error from registry: You have reached your unauthenticated pull rate limit.",
     RefusalKind.REGISTRY_UNREACHABLE, True),
    (0, "error from registry: service unavailable", RefusalKind.REGISTRY_UNREACHABLE, True),
    (0, "error from registry: authentication required", RefusalKind.IMAGE_DENIED, False),
    (500, 'failed to resolve reference "reg/web:1": pull access denied, repository does not exist '
     "or may require authorization: authorization failed: no basic auth credentials",
     RefusalKind.IMAGE_DENIED, False),
    (403, "error from registry: this repository is private", RefusalKind.IMAGE_DENIED, False),
    (0, "short read: expected 1000 bytes but got 10: unexpected EOF",
     RefusalKind.REGISTRY_UNREACHABLE, True),
    (404, "no matching manifest for linux/arm64 in the manifest list entries: no match for "
     "platform in manifest: not found", RefusalKind.WRONG_PLATFORM, False),
)  # fmt: skip


@pytest.mark.parametrize(("status", "text", "refusal", "retryable"), SAID)
def test_container_errors_are_classified_by_their_message(
    status: int, text: str, refusal: RefusalKind, retryable: bool
) -> None:
    """The kind of no, and whether it may pass by itself, follow from the engine's sentence."""
    found = classify_engine_error(status, text, container_id=OURS)
    assert (found.kind, found.retryable) == (refusal, retryable)


@pytest.mark.parametrize(("status", "text", "refusal", "retryable"), [*PULL_SAID, *CONTAINERD_SAID])
def test_pull_errors_are_classified_by_their_message(
    status: int, text: str, refusal: RefusalKind, retryable: bool
) -> None:
    """What registries say is told apart: not there, not allowed, not reached."""
    found = classify_pull_error(status, text)
    assert (found.kind, found.retryable) == (refusal, retryable)


def test_engine_error_messages_are_flattened_to_one_line_and_truncated() -> None:
    """People get the engine's words on one line, without runc's empty ending."""
    found = classify_engine_error(500, START + "a\n  b: unknown")
    assert found.message == "a b"
    long = classify_engine_error(500, "x" * 2000)
    assert len(long.message) == MESSAGE_LENGTH_MAX
    assert long.message.endswith("…")


def test_the_cause_of_a_failed_start_comes_first() -> None:
    """Docker 28 adds two more layers than 20.10."""
    cause = 'exec: "htpd": executable file not found in $PATH'
    message = f"failed to create task for container: {START}error during container init: {cause}"
    assert classify_engine_error(400, f"{message}: unknown").message == cause


@pytest.mark.parametrize(
    ("status", "message", "kind"),
    [
        (500, "error while mounting volume '/v': connection timed out", RefusalKind.HOST_FAILED),
        (403, "endpoint with name web already exists in network dray", RefusalKind.OTHER),
        (400, "invalid endpoint settings", RefusalKind.INVALID),
    ],
)
def test_a_failure_of_the_host_is_told_from_one_of_the_container(status, message, kind) -> None:
    """Only for the second does a task get a new container."""
    assert classify_engine_error(status, message).kind is kind
