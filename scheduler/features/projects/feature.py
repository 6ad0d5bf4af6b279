"""Declares the RPCs and checks of projects."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Final

from dray.scheduler.application.feature import Feature
from dray.scheduler.features.projects.compose.bundles import BundleHandlers
from dray.scheduler.features.projects.core.problems import find_newest_runs, list_service_symptoms
from dray.scheduler.features.projects.core.volume_notes import list_given_up_symptoms
from dray.scheduler.features.projects.explain import ExplainHandler
from dray.scheduler.features.projects.ingress_settings import IngressSettingsHandlers
from dray.scheduler.features.projects.jobs import JobHandlers
from dray.scheduler.features.projects.large_projects import LargeProjectHandlers
from dray.scheduler.features.projects.pipeline.handlers import DeployHandlers
from dray.scheduler.features.projects.pipeline.pulls import PullHandlers
from dray.scheduler.features.projects.reads import ProjectReadHandlers
from dray.scheduler.features.projects.secrets import SecretHandlers
from dray.scheduler.features.projects.writes import ProjectWriteHandlers
from dray.scheduler.state.core.cluster import ClusterState
from dray.scheduler.state.core.symptoms import Checks
from dray.views import EtcdStatus


def _list_checks(state: ClusterState, _: Sequence[EtcdStatus]) -> Checks:
    runs = find_newest_runs(state)
    services: Checks = {
        f"{key.project}/{key.service}": partial(list_service_symptoms, state, key, runs)
        for key in state.snapshot.services
    }
    given_up = partial(list_given_up_symptoms, state.snapshot, state.now_unix_s)
    return {**services, "given-up volumes": given_up}


PROJECTS: Final = Feature(
    handlers=(
        ProjectReadHandlers,
        ProjectWriteHandlers,
        LargeProjectHandlers,
        DeployHandlers,
        PullHandlers,
        BundleHandlers,
        JobHandlers,
        SecretHandlers,
        IngressSettingsHandlers,
        ExplainHandler,
    ),
    checks=_list_checks,
)
