"""Builds the requests that set a commit's status on GitHub, GitLab, Gitea and Forgejo."""

from __future__ import annotations

import base64
import enum
import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final
from urllib.parse import quote, unquote, urlsplit

from dray.scheduler.features.sync.core.remote import Remote, Transport, parse_remote
from dray.views import SyncCredentials, SyncSpec

_DESCRIPTION_CHARACTERS_MAX: Final = 140  # GitHub's limit
_LINK_CHARACTERS_MAX: Final = 255  # GitLab's limit
_HTTPS_PORT: Final = 443


class Outcome(enum.StrEnum):
    """What became of a commit; the value is stored."""

    PENDING = "pending"
    SUCCESS = "success"
    FAILURE = "failure"
    CANCELLED = "cancelled"


class Api(enum.StrEnum):
    """A kind of server; the value is stored."""

    GITEA = "gitea"
    GITHUB = "github"
    GITLAB = "gitlab"
    GITLAB_IN_DIRECTORY = "gitlab-in-directory"
    """The first segment of the URL's path is GitLab's own root, and no group."""


_GITHUB_STATES: Final = {Outcome.CANCELLED: "error"}  # also Gitea's
_GITLAB_STATES: Final = {
    Outcome.PENDING: "running",  # its "pending" means that no runner has begun
    Outcome.FAILURE: "failed",
    Outcome.CANCELLED: "canceled",
}


@dataclass(frozen=True, slots=True)
class CommitStatus:
    """A status for a commit. Everyone who can read the repository sees it."""

    commit: str
    outcome: Outcome
    description: str
    link: str = ""


@dataclass(frozen=True, slots=True)
class StatusRequest:
    """A POST request over HTTPS."""

    server: Remote
    target: str
    headers: Mapping[str, str] = field(repr=False)
    body: bytes


def list_apis(url: str) -> tuple[Api, ...]:
    """Return the APIs that a repository's server may have, since its URL seldom tells."""
    remote, depth = parse_remote(url), len(_split_path(url))
    if remote.transport is not Transport.HTTPS or depth < 2:
        return ()
    if _is_hosted_by_github(remote):
        return (Api.GITHUB,)
    if remote.host == "gitlab.com":
        return (Api.GITLAB,)
    return (Api.GITEA, Api.GITLAB, Api.GITHUB if depth == 2 else Api.GITLAB_IN_DIRECTORY)


def build_request(
    api: Api, project: str, spec: SyncSpec, credentials: SyncCredentials, status: CommitStatus
) -> StatusRequest:
    """Return the request that sets a status. Only GitHub's own API has another host name."""
    server, segments = parse_remote(spec.url), _split_path(spec.url)
    authorization = f"Bearer {credentials.password}"
    is_gitlab = api in (Api.GITLAB, Api.GITLAB_IN_DIRECTORY)
    fields = {
        "state": (_GITLAB_STATES if is_gitlab else _GITHUB_STATES).get(status.outcome)
        or status.outcome.value,
        "context": f"dray/{project}",
        "description": status.description[:_DESCRIPTION_CHARACTERS_MAX],
    }
    if 0 < len(status.link) <= _LINK_CHARACTERS_MAX:
        fields["target_url"] = status.link
    if is_gitlab:
        root_depth = int(api is Api.GITLAB_IN_DIRECTORY)
        path = [*segments[:root_depth], "api", "v4", "projects", "/".join(segments[root_depth:])]
        fields["ref"] = spec.branch
    elif api is Api.GITEA:  # it takes a token or a password as git does
        path = [*segments[:-2], "api", "v1", "repos", *segments[-2:]]
        authorization = f"Basic {encode_login(credentials)}"
    elif _is_hosted_by_github(server):
        path = ["repos", *segments]
        server = Remote(server.transport, f"api.{server.host}", server.port)
    else:
        path = ["api", "v3", "repos", *segments]
    host = f"[{server.host}]" if ":" in server.host else server.host
    headers = {
        "Host": host if server.port == _HTTPS_PORT else f"{host}:{server.port}",
        "Authorization": authorization,
        "Accept": "application/json",
        "Content-Type": "application/json",
        "User-Agent": "dray",  # GitHub refuses requests without one
    }
    target = "".join(f"/{quote(part, safe='')}" for part in (*path, "statuses", status.commit))
    return StatusRequest(server, target, headers, json.dumps(fields).encode())


def encode_login(credentials: SyncCredentials) -> str:
    """Return the login for HTTP's basic authentication."""
    login = f"{credentials.username or 'git'}:{credentials.password}"
    return base64.b64encode(login.encode()).decode()


def _is_hosted_by_github(remote: Remote) -> bool:
    is_github = remote.host == "github.com" or remote.host.endswith(".ghe.com")
    return is_github and remote.port == _HTTPS_PORT


def _split_path(url: str) -> list[str]:
    path = urlsplit(url).path.rstrip("/").removesuffix(".git")
    return [unquote(segment) for segment in path.split("/") if segment]
