"""Error messages for invalid `x-dray` settings."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

import pytest

from tests.support.compose_configs import a_config, project_of

Config = Mapping[str, object]


def _xdray(**words: object) -> Config:
    return a_config({"x-dray": words})


MISTAKES: Final[dict[str, tuple[Config, str]]] = {
    "word": (_xdray(singelton=True), "services.web.x-dray.singelton"),
    "far": (_xdray(zzz=1), "services.web.x-dray.zzz"),
    "flag": (_xdray(singleton="yes"), "services.web.x-dray.singleton"),
    "number": (_xdray(priority=5000), "services.web.x-dray.priority"),
    "text number": (_xdray(priority="high"), "services.web.x-dray.priority"),
    "choice": (_xdray(policy="pack"), "services.web.x-dray.policy"),
    "null": (_xdray(singleton=None), "services.web.x-dray.singleton"),
    "list": (a_config({"x-dray": [1]}), "services.web.x-dray"),
    "size": (_xdray(disk="lots"), "services.web.x-dray.disk"),
    "timeout of a server": (_xdray(timeout="1m"), "services.web.x-dray.timeout"),
    "timeout": (_xdray(schedule="never", timeout="soon"), "services.web.x-dray.timeout"),
    "cron fields": (_xdray(schedule="* * * *"), "services.web.x-dray.schedule"),
    "cron": (_xdray(schedule="61 * * * *"), "services.web.x-dray.schedule"),
    "cron date": (_xdray(schedule="0 3 30,31 feb *"), "services.web.x-dray.schedule"),
    "cron zone": (
        _xdray(schedule={"cron": "@daily", "timezone": "not a zone"}),
        "services.web.x-dray.schedule.timezone",
    ),
    "cron missing": (_xdray(schedule={"timezone": "UTC"}), "services.web.x-dray.schedule"),
    "affinity": (_xdray(affinity=[{"required": True}]), "services.web.x-dray.affinity[0]"),
    "affinity two": (
        _xdray(affinity=[{"service": "web", "node_label": "a=b"}]),
        "services.web.x-dray.affinity[0]",
    ),
    "affinity text": (_xdray(affinity="db"), "services.web.x-dray.affinity"),
    "affinity label": (
        _xdray(affinity=[{"node_label": "ssd"}]),
        "services.web.x-dray.affinity[0].node_label",
    ),
    "affinity service": (_xdray(anti_affinity=["wep"]), "services.web.x-dray.anti_affinity"),
    "toleration": (
        _xdray(tolerations=[{"effect": "no_execute"}]),
        "services.web.x-dray.tolerations[0]",
    ),
    "effect": (
        _xdray(tolerations=[{"key": "a", "effect": "NoExecute"}]),
        "services.web.x-dray.tolerations[0].effect",
    ),
    "route": (_xdray(ingress=["a.test"]), "services.web.x-dray.ingress[0]"),
    "route port": (
        _xdray(ingress=[{"host": "a.test", "port": 0}]),
        "services.web.x-dray.ingress[0].port",
    ),
    "route path": (
        _xdray(ingress=[{"host": "a.test", "port": 80, "path": "/a*"}]),
        "services.web.x-dray.ingress[0]",
    ),
    "route password": (
        _xdray(ingress=[{"host": "a.test", "port": 80, "users": {"ann": "secret"}}]),
        "services.web.x-dray.ingress[0]",
    ),
    "route header": (
        _xdray(ingress=[{"host": "a.test", "port": 80, "headers": {"X": "{file./etc/passwd}"}}]),
        "services.web.x-dray.ingress[0]",
    ),
    "route twice": (
        _xdray(ingress=["a.test:80", "A.test:81"]),
        "services.web.x-dray.ingress[1]",
    ),
    "route certificate": (
        _xdray(ingress=[{"host": "a.test", "port": 80, "certificate": "tls"}]),
        "services.web.x-dray.ingress[0]",
    ),
    "singleton": (
        a_config({"x-dray": {"singleton": True}, "deploy": {"replicas": 2}}),
        "services.web.x-dray.singleton",
    ),
    "singleton global": (
        a_config({"x-dray": {"singleton": True}, "deploy": {"mode": "global"}}),
        "services.web.x-dray.singleton",
    ),
    "singleton order": (
        a_config(
            {"x-dray": {"singleton": True}, "deploy": {"update_config": {"order": "start-first"}}}
        ),
        "services.web.x-dray.singleton",
    ),
    "singleton scale": (
        _xdray(singleton=True, autoscale={"min": 1, "max": 2, "cpu_percent": 50}),
        "services.web.x-dray.autoscale",
    ),
    "scale global": (
        a_config(
            {
                "x-dray": {"autoscale": {"min": 1, "max": 2, "cpu_percent": 50}},
                "deploy": {"mode": "global"},
            }
        ),
        "services.web.x-dray.autoscale",
    ),
    "preempt": (_xdray(preempt=True), "services.web.x-dray.preempt"),
    "gpu": (_xdray(gpu={"count": 2, "fraction": 0.5}), "services.web.x-dray.gpu.fraction"),
    "gpu zero": (_xdray(gpu={"fraction": 0}), "services.web.x-dray.gpu.fraction"),
    "gpu count": (
        a_config({"gpus": [{"count": 2}], "x-dray": {"gpu": {"count": 1}}}),
        "services.web.x-dray.gpu.count",
    ),
    "schedule mode": (
        a_config({"x-dray": {"schedule": "@daily"}, "deploy": {"mode": "replicated"}}),
        "services.web.deploy.mode",
    ),
    "version": ({**a_config({}), "x-dray": {"version": 2}}, "x-dray.version"),
    "gang": ({**a_config({}), "x-dray": {"gang": 1}}, "x-dray.gang"),
    "labels": ({**a_config({}), "x-dray": {"labels": {"a": [1]}}}, "x-dray.labels.a"),
    "project word": ({**a_config({}), "x-dray": {"priority": 1}}, "x-dray.priority"),
}


@pytest.mark.parametrize(("config", "path"), MISTAKES.values(), ids=MISTAKES)
def test_an_invalid_x_dray_setting_gives_one_error_with_key_and_remedy(
    config: Config, path: str, check_text
) -> None:
    """Each mistake is one problem with the key, what is wrong and what to do."""
    result = project_of(config, contents={})
    found = [*result.load_errors, *result.deploy_errors, *result.unsupported_keys]
    assert [each.path for each in found] == [path]
    assert len(result.deploy_errors) + len(result.load_errors) == 1
    check_text(found)
