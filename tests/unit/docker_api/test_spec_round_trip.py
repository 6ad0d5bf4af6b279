"""A standalone service is returned as it was sent: Terraform and Ansible compare the two."""

from __future__ import annotations

import copy
from dataclasses import replace

import pytest

from dray.docker_api.core.answers.service_specs import service_spec_to_json
from dray.docker_api.core.names import ProjectResources, index_resource_names
from dray.docker_api.core.original_format import ORIGINAL_FORMAT_LABEL
from dray.docker_api.core.service_requests import apply_service_changes, parse_service_request
from dray.model import ConfigSpec, ProjectSpec, SecretSpec, UpdatePolicy
from dray.templates.swarm import STANDALONE_SERVICES_PROJECT

PROJECT = ProjectSpec(
    STANDALONE_SERVICES_PROJECT,
    configs=(ConfigSpec("page", "page"),),
    secrets=(SecretSpec("key", "key"),),
)
NAMES, KNOWN = ProjectResources.from_spec(PROJECT), index_resource_names([PROJECT])


def sent(container=None, task=None, **top):
    """Return a service as a program sends it."""
    own = {"ContainerSpec": {"Image": "api:1", **(container or {})}, **(task or {})}
    return {"Name": "api", "TaskTemplate": own, **top}


def stored(spec):
    """Return the service that dray keeps of it."""
    return parse_service_request("api", spec, NAMES, KNOWN).service


def test_unsent_fields_are_omitted_unless_defaults_are_requested() -> None:
    """Unless the defaults are asked for, as `docker service inspect` does."""
    service = stored(sent())
    assert service.labels == ()
    told = service_spec_to_json(service, NAMES)
    task = told["TaskTemplate"]
    assert not {"UpdateConfig", "RollbackConfig"} & set(told)
    assert "Privileges" not in task["ContainerSpec"]
    assert "Window" not in task["RestartPolicy"]
    assert task["Resources"] == {}
    whole = service_spec_to_json(service, NAMES, with_defaults=True)
    assert whole["UpdateConfig"]["Parallelism"] == whole["RollbackConfig"]["Parallelism"] == 1


def test_an_explicitly_sent_default_is_returned() -> None:
    """It is no other service for that."""
    service = stored(sent(task={"RestartPolicy": {"Window": 0}}, UpdateConfig={"Parallelism": 1}))
    told = service_spec_to_json(service, NAMES)
    assert told["UpdateConfig"]["Parallelism"] == 1
    assert told["TaskTemplate"]["RestartPolicy"]["Window"] == 0
    assert ("RollbackConfig" in told, told["Labels"]) == (False, {})
    assert replace(service, labels=()) == stored(sent())


@pytest.mark.parametrize(
    "constraint", ["node.labels.a==b", "node.labels.a == b", "node.Labels.a  != b"]
)
def test_a_constraint_is_returned_verbatim(constraint) -> None:
    """Swarm keeps the text."""
    placement = {"Constraints": [constraint, "node.role==manager"]}
    told = service_spec_to_json(stored(sent(task={"Placement": placement})), NAMES)
    assert told["TaskTemplate"]["Placement"] == placement


@pytest.mark.parametrize(
    ("kind", "source", "name"),
    [
        *(("Config", "page", name) for name in ("page", "/page", "other", "/etc/page")),
        *(("Secret", "key", name) for name in ("key", "/run/secrets/key", "a/key", "/etc/key")),
    ],
)
def test_a_secret_or_config_file_name_is_returned_verbatim(kind, source, name) -> None:
    """Absolute or not."""
    file = {f"{kind}Name": source, "File": {"Name": name}}
    told = service_spec_to_json(stored(sent({f"{kind}s": [file]})), NAMES)
    assert told["TaskTemplate"]["ContainerSpec"][f"{kind}s"][0]["File"]["Name"] == name


def test_resending_a_spec_or_changing_constraint_spacing_keeps_the_task_spec() -> None:
    """The note follows what was sent last."""
    service = stored(sent(task={"Placement": {"Constraints": ["node.role == manager"]}}))
    told = service_spec_to_json(service, NAMES)
    assert apply_service_changes(service, copy.deepcopy(told), NAMES, KNOWN).service == service
    told["TaskTemplate"]["Placement"]["Constraints"] = ["node.role==manager"]
    assert apply_service_changes(service, told, NAMES, KNOWN).service == replace(service, labels=())


def test_an_outdated_original_format_label_does_not_override_the_current_spec() -> None:
    """The service may have been changed in another way than by this API."""
    noted = stored(sent(task={"Placement": {"Constraints": ["node.role == manager"]}}))
    other = stored(sent(task={"Placement": {"Constraints": ["node.role==worker"]}}))
    service = replace(other, labels=noted.labels, update=UpdatePolicy(parallelism=3))
    told = service_spec_to_json(service, NAMES)
    assert told["TaskTemplate"]["Placement"]["Constraints"] == ["node.role==worker"]
    assert told["UpdateConfig"]["Parallelism"] == 3


@pytest.mark.parametrize(
    "label",
    ["", "no", "[]", '{"Constraints": 1}', '{"Constraints": [1]}', "[" * 5_000],
    ids=lambda each: each[:20],
)
def test_a_malformed_original_format_label_is_ignored(label) -> None:
    """Anybody can write labels."""
    service = stored(sent(task={"Placement": {"Constraints": ["node.role==manager"]}}))
    spoiled = replace(service, labels=((ORIGINAL_FORMAT_LABEL, label),))
    assert service_spec_to_json(spoiled, NAMES) == service_spec_to_json(service, NAMES)
