"""`dray up` says once what a container would get only under `docker compose`."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.compose import Loaded
from dray.deploy.container_notes import list_local_notices
from dray.deploy.submission import describe_files
from dray.scheduler.features.projects.pipeline.core.container_notes import list_container_notices
from dray.scheduler.features.projects.pipeline.core.notice_log import parse_notice
from tests.support.compose_configs import project_of

SCALED = {"scale": 2, "configs": [{"source": "c", "mode": "0400"}]}


def list_notices(loaded, deployed, environment):
    """Return what the client and the manager find."""
    loaded = replace(loaded, config={"services": {}, **loaded.config})
    sent = describe_files(loaded, list_local_notices(loaded, environment)).notices
    found = list_container_notices(loaded.project, deployed)
    return [*(parse_notice(notice, set(deployed)) for notice in sent), *found]


@pytest.mark.parametrize(
    ("service", "content", "docker", "expected"),
    [
        ({}, "x", '{"proxies": {"default": {"httpProxy": "x"}}}', "proxies"),
        ({"environment": {"HTTP_PROXY": "x"}}, "x", '{"proxies": {"default": {"a": 1}}}', None),
        ({}, "x", "{", None),
        (SCALED, "server-template w 3 web:80", "", "tasks.web"),
        (SCALED, "server-template web 3 tasks.web:80", "", None),
        (SCALED, "__meta_docker_container_label_com_docker_compose_service", "", "dray.service"),
        ({"command": ["label=com.docker.compose.project"]}, "x", "", "dray.project"),
        ({"container_name": "a", "scale": 2}, "x", "", "container_name"),
        ({"pull_policy": "never"}, "x", "", "not sent"),
    ],
)
def test_differences_from_compose_warn_only_for_services_not_yet_deployed(
    tmp_path, service, content, docker, expected
):
    """Each has a remedy that silences it, and none is repeated for a deployed service."""
    (tmp_path / "config.json").write_text(docker)
    services = {"web": {"image": "x", **service}}
    converted = project_of(
        {"name": "shop", "services": services, "configs": {"c": {"content": content}}},
        contents={("configs", "c"): content.encode()},
    )
    loaded = Loaded(converted.project, {})
    environment = {"DOCKER_CONFIG": str(tmp_path)}
    warnings = list_notices(loaded, (), environment)
    assert len(warnings) == bool(expected)
    assert all(expected in str(warning) and not warning.is_deployed for warning in warnings)
    assert all(notice.is_deployed for notice in list_notices(loaded, {"web"}, environment))
