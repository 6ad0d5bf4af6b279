"""Decides what a support bundle may contain of the daemons' logs, and redacts that.

Free text about a workload can quote its output, its spec or a credential, which no pattern
recognizes. So the lists here name what is kept, and a new field or message is omitted until it is
added. Redaction is the second line of defence.
"""

from __future__ import annotations

import json
import re
from typing import Final

LOG_BYTES_MAX: Final = 1024**2  # of one daemon
COMPRESSED_BYTES_MAX: Final = 3 * 1024**2  # of one node's logs, to fit a gRPC message
OMITTED: Final = "<omitted>"
_TEXT_CHARS_MAX: Final = 2_000
_LINE_CHARS_MAX: Final = 65_536

# Names, ids, addresses and constant phrases; the last two rows are etcd's.
_KEPT_FIELDS: Final = frozenset(
    """
    at level component event address cluster_id condition epoch error_code fault kind method node
    node_id outcome peer process project request_id role scheduler_id service signal slot step task
    task_id user version volume
    ts logger caller msg took expected-duration exceeded-duration timeout
    local-member-id remote-member-id remote-peer-id peer-id remote-addr rtt
    """.split()  # noqa: SIM905 - a list would take a line for each
)
_EXPLANATION_FIELDS: Final = frozenset({"error", "hint", "reason"})
# The events whose explanations concern only the cluster's own machinery.
_EXPLAINED_EVENTS: Final = frozenset(
    {
        "campaign failed", "cannot free space in etcd", "cannot run the volume fence",
        "cannot store tasks", "cannot update the singleton guard", "certificate not renewed",
        "configuration not saved", "docker is unreachable", "etcd does not respond",
        "etcd has an alarm", "etcd server not defragmented", "fault", "fault cleared",
        "leader's lease is revoked", "lease not renewed", "lease not revoked", "member changed",
        "network fault", "network is not ready", "no lease granted", "no longer leading",
        "node refused", "not connected to the leader", "reloading the store cache",
        "repairing network", "storage pool has a problem", "store cannot be listed",
        "store not compacted", "the leader refused this node",
        "this node cannot rejoin its cluster", "this scheduler may not lead",
        "watch lost its server",
    }
)  # fmt: skip
# Of a traceback: its frames and the exception's class, but not the message.
_TRACEBACK_LINE: Final = re.compile(
    r'[ |+]*(Traceback \(most recent call last\):$|File "[^"]+", line \d+, in [\w<>]+$'
    r"|([\w.]*(Error|Exception|ExceptionGroup)|dray\.errors\.\w+)(?=:|$))"
)
# Why a daemon has exited: in its own words, in Go's and in systemd's.
_EXIT_LINE: Final = re.compile(
    r"dray: |panic: |dray-[a-z-]+\.service: |(Started|Stopping|Stopped) dray"
)
_REDACTIONS: Final = tuple(
    (re.compile(pattern), replacement)
    for pattern, replacement in (
        (r"(?s)-----BEGIN .*", "<hidden>"),
        (r"DRAY-([A-Z]+-)?\d+-\w+|\beyJ[\w.-]{8,}|\b(AKIA|ASIA)\w{16}", "<hidden>"),
        (r"://\S*@", "://<hidden>@"),
        (r"(\bhttps?://[^\s/?#]*)[/?#]\S+", r"\1/<hidden>"),  # a webhook's secret is its path
        (r"\b(?!https?:|unix:)([a-z][a-z0-9+]{0,20}://)\S+", r"\1<hidden>"),
        (r"(?i)\b(bearer|basic) \S+", r"\1 <hidden>"),
        (
            r"""(?i)((?:pass(?:word|wd|phrase)|secret|token|key)["']?\s?[=:]\s?)("[^"]*"|'[^']*'|\S+)""",
            r"\1<hidden>",
        ),
        (r"[A-Za-z0-9+/]{40,}=*|[A-Za-z0-9_]{32,}", "<hidden>"),
    )
)


def redact_text(text: str) -> str:
    """Hide tokens, keys and the secret parts of URLs."""
    if len(text) > _TEXT_CHARS_MAX:  # at a space, since half a secret matches no pattern
        text = f"{text[:_TEXT_CHARS_MAX].rpartition(' ')[0]} {OMITTED}"
    for pattern, replacement in _REDACTIONS:
        text = pattern.sub(replacement, text)
    return text


def filter_log(log: bytes) -> str:
    """Return what a support bundle may contain of a daemon's log."""
    lines = (line[:_LINE_CHARS_MAX].decode(errors="replace") for line in log.splitlines())
    return "".join(f"{_filter_line(line)}\n" for line in lines if line)


def _filter_line(line: str) -> str:
    try:
        fields = json.loads(line)
    except ValueError, RecursionError:
        fields = None
    if not isinstance(fields, dict) or "level" not in fields:
        return redact_text(line) if _EXIT_LINE.match(line) else _filter_traceback(line) or OMITTED
    is_etcd = "ts" in fields and "msg" in fields
    if "event" in fields and "component" not in fields:  # libraries put values into their messages
        fields["event"] = re.split(r"[^A-Za-z ]", str(fields["event"]), maxsplit=1)[0]
    is_explained = is_etcd or str(fields.get("event")) in _EXPLAINED_EVENTS
    for name, value in fields.items():
        if value is None or isinstance(value, int | float):
            continue
        if name in _KEPT_FIELDS or (is_explained and name in _EXPLANATION_FIELDS):
            fields[name] = redact_text(str(value))
        else:
            fields[name] = _filter_traceback(str(value)) if name == "exception" else OMITTED
    return json.dumps(fields)


def _filter_traceback(text: str) -> str:
    return "\n".join(match[0] for match in map(_TRACEBACK_LINE.match, text.splitlines()) if match)
