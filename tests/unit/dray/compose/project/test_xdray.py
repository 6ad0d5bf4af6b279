"""The loader converts and validates `x-dray`."""

from __future__ import annotations

import pytest

from dray.compose.project.extensions.schedule import schedule_problem
from dray.compose.schema.support import KEY_SUPPORT_TABLE
from dray.compose.schema.xdray_keys import PROJECT_KEYS, SERVICE_KEYS
from dray.model import (
    Affinity,
    AffinityTarget,
    Autoscale,
    GpuRequest,
    MissedTicks,
    Overlap,
    PackingPolicy,
    RebalanceMode,
    ServiceExtensions,
    ServiceMode,
    ServiceModeKind,
    SessionAffinity,
    TaintEffect,
    Toleration,
    VolumeLoss,
)
from tests.support.compose_configs import a_config, project_of, service_of


def test_every_x_dray_service_key_reaches_the_model() -> None:
    """Each word arrives in the model."""
    spec = service_of(
        {
            "x-dray": {
                "affinity": [
                    "web",
                    {"node_label": "disk=ssd", "required": True},
                    {"service": "shop/db", "topology": "zone", "weight": 80},
                ],
                "anti_affinity": [{"service_label": "tier=batch"}],
                "priority": 100,
                "preempt": True,
                "policy": "spread",
                "tolerations": ["batch", "gpu=a100", {"key": "old", "effect": "no_execute"}],
                "volume_loss": "accept",
                "session_affinity": "client_ip",
                "unavailable_max": 2,
                "failover_delay": "1m30s",
                "prefer_same_zone": True,
                "rebalance": "on",
                "autoscale": {"min": 2, "max": 8, "cpu_percent": 70},
                "disk": "10g",
                "gpu": {"fraction": 0.25, "models": ["a100", "h100"]},
            }
        }
    )
    assert spec.dray == ServiceExtensions(
        priority=100,
        preempt=True,
        policy=PackingPolicy.SPREAD,
        affinities=(
            Affinity(AffinityTarget.SERVICE, "web"),
            Affinity(AffinityTarget.NODE_LABEL, "disk", "ssd", required=True),
            Affinity(AffinityTarget.SERVICE, "shop/db", topology="zone", weight=80),
            Affinity(AffinityTarget.SERVICE_LABEL, "tier", "batch", anti=True),
        ),
        tolerations=(
            Toleration("batch"),
            Toleration("gpu", "a100"),
            Toleration("old", effect=TaintEffect.NO_EXECUTE),
        ),
        volume_loss=VolumeLoss.ACCEPT,
        session_affinity=SessionAffinity.CLIENT_IP,
        unavailable_max=2,
        failover_delay_s=90.0,
        prefer_same_zone=True,
        autoscale=Autoscale(2, 8, 70),
        rebalance=RebalanceMode.ON,
    )
    assert spec.task.reservations.disk_bytes == 10 * 1024**3
    assert spec.task.reservations.gpu == GpuRequest(1, 250, ("a100", "h100"))


def test_a_schedule_makes_a_job() -> None:
    """A scheduled service is a job without being told so; names stand for fields."""
    spec = service_of({"x-dray": {"schedule": {"cron": "@daily", "timezone": "Europe/Berlin"}}})
    assert spec.mode == ServiceMode(ServiceModeKind.REPLICATED_JOB, 1)
    assert (spec.dray.schedule, spec.dray.schedule_timezone) == ("0 0 * * *", "Europe/Berlin")
    short = service_of({"x-dray": {"schedule": " */5  * * * * "}, "deploy": {"mode": "global-job"}})
    assert short.mode.kind is ServiceModeKind.GLOBAL_JOB
    assert (short.dray.schedule, short.dray.schedule_timezone) == ("*/5 * * * *", "")


def test_x_dray_singleton_true_sets_the_singleton_flag() -> None:
    """It is one copy, and takes no more."""
    assert service_of({"x-dray": {"singleton": True}}).dray.singleton


def test_project_policy_gang_and_labels_are_loaded() -> None:
    """Policy, gang and labels are the project's."""
    config = a_config({}, **{"x-dray": {"version": 1, "policy": "spread", "gang": True}})
    project = project_of(config).project
    assert (project.policy, project.gang) == (PackingPolicy.SPREAD, True)
    labelled = a_config({}, **{"x-dray": {"labels": {"team": "a", "n": 1}}})
    assert project_of(labelled).project.labels == (("n", "1"), ("team", "a"))


def test_numbers_and_booleans_given_as_strings_are_converted() -> None:
    """Numbers and flags may come from variables."""
    spec = service_of(
        {"x-dray": {"priority": "-5", "singleton": "true", "gpu": {"fraction": "0.5"}}}
    )
    assert (spec.dray.priority, spec.dray.singleton) == (-5, True)
    assert spec.task.reservations.gpu == GpuRequest(1, 500)


def test_one_unknown_x_dray_key_is_an_error_and_leaves_all_keys_at_defaults() -> None:
    """One mistake leaves the defaults, and no exception."""
    result = project_of(a_config({"x-dray": {"priority": 3, "disk": "1g", "polcy": "spread"}}))
    assert result.project.services[0].dray == ServiceExtensions()
    assert result.project.services[0].task.reservations.disk_bytes == 0
    assert len(result.load_errors) == 1


def test_allow_ignored_does_not_hide_a_typo() -> None:
    """A word that nobody knows is a mistake, and not something to go without."""
    result = project_of(a_config({"x-dray": {"singelton": True}}), allow_ignored=True)
    assert [each.path for each in result.load_errors] == ["services.web.x-dray.singelton"]
    assert result.ignored_keys == ()


@pytest.mark.parametrize(
    "text",
    [
        "* * * * *",
        "0 0 1 1 0",
        "59 23 31 12 7",
        "*/15 0-6,18-23 * jan-mar mon-fri",
        "0 4/2 * * sun",
        "1-30/2 * * * *",
        "*/10 * * * * *",
        "@every 1h30m",
        "never",
    ],
)
def test_valid_cron_fields_are_accepted(text: str) -> None:
    """Stars, numbers, names, ranges, steps and lists are understood."""
    assert schedule_problem(text) == ""


@pytest.mark.parametrize(
    "text",
    [
        "",
        "* * * * * * *",
        "60 * * * * *",
        "@every 10ms",
        "@every day",
        "@sometimes",
        "60 * * * *",
        "* 24 * * *",
        "* * 0 * *",
        "* * * 13 *",
        "* * * * 8",
        "5-1 * * * *",
        "*/0 * * * *",
        "*/x * * * *",
        "mon * * * *",
        "1,,2 * * * *",
        "-1 * * * *",
        "1- * * * *",
        "² * * * *",
        "* " * 200,
    ],
)
def test_invalid_cron_fields_are_reported(text: str) -> None:
    """What is out of range, backwards or malformed is told."""
    assert schedule_problem(text) != ""


def test_every_x_dray_key_is_in_the_support_table() -> None:
    """The table of treatments holds every word, at the top and in services."""
    rows = {row.path for row in KEY_SUPPORT_TABLE}
    assert {f"x-dray.{word.name}" for word in PROJECT_KEYS} <= rows
    assert {f"services.*.x-dray.{word.name}" for word in SERVICE_KEYS} <= rows


def test_a_schedule_accepts_time_zones_intervals_and_overlap_policies() -> None:
    """Zones in front of the fields, intervals, and what a tick does while a run is under way."""
    told = {"cron": "CRON_TZ=Asia/Tokyo 0 6 ? * *", "overlap": "wait", "missed": "skip"}
    dray = service_of({"x-dray": {"schedule": told}}).dray
    assert (dray.schedule, dray.schedule_timezone) == ("0 6 * * *", "Asia/Tokyo")
    assert (dray.overlap, dray.missed) == (Overlap.WAIT, MissedTicks.SKIP)
    assert service_of({"x-dray": {"schedule": "@every 1m30s"}}).dray.schedule == "@every 90s"


def test_swarm_cronjob_labels_become_a_schedule() -> None:
    """They mean what they mean on a Swarm, where such a service is written with no replicas."""
    labels = {"swarm.cronjob.enable": "true", "swarm.cronjob.schedule": "*/10 * * * * *"}
    spec = service_of({"deploy": {"replicas": 0, "labels": labels}})
    assert spec.mode == ServiceMode(ServiceModeKind.REPLICATED_JOB, 1)
    assert (spec.dray.schedule, spec.dray.overlap) == ("*/10 * * * * *", Overlap.REPLACE)
    more = {"swarm.cronjob.skip-running": "1", "swarm.cronjob.replicas": "3"}
    spec = service_of({"deploy": {"mode": "replicated", "labels": labels | more}})
    assert (spec.mode.replicas, spec.dray.overlap) == (3, Overlap.SKIP)
    off = service_of({"deploy": {"labels": labels | {"swarm.cronjob.enable": "false"}}})
    assert (off.mode, off.dray.schedule) == (ServiceMode(), "")
