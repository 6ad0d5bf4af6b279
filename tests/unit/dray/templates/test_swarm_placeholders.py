"""What Swarm's placeholders stand for, and where they are filled in."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

import pytest

from dray.model import (
    ContainerSpec,
    EnvVar,
    FileMount,
    Healthcheck,
    HealthcheckKind,
    ImageOptions,
    Logging,
    Mount,
    MountKind,
    VolumeOptions,
    VolumeSpec,
)
from dray.templates.swarm import (
    STANDALONE_SERVICES_PROJECT,
    PlaceholderValues,
    TemplateProblem,
    TemplateProblems,
    ValueScope,
    container_has_placeholders,
    could_expand_to,
    expand_container,
    expand_file_content,
    expand_placeholders,
    expand_volume,
    value_scope,
)

VALUES: Final = PlaceholderValues(
    "shop", "web", (("tier", "front"),), 2, "t1", "id1", "n1", "linux", "x86_64"
)
IMAGE: Final = ImageOptions("web:1")


@pytest.mark.parametrize(
    ("text", "replicated", "everywhere"),
    [
        ("{{.Service.Name}}", "shop_web", "shop_web"),
        ("{{.Task.Slot}}", "2", "id1"),
        ("{{.Task.Name}}", "shop_web.2.t1", "shop_web.id1.t1"),
        ("{{.Task.ID}} {{.Node.ID}} {{.Node.Hostname}}", "t1 id1 n1", "t1 id1 n1"),
        ("{{.Node.Platform.OS}}/{{.Node.Platform.Architecture}}", "linux/x86_64", "linux/x86_64"),
        ('{{index .Service.Labels "tier"}}', "front", "front"),
    ],
)
def test_service_task_and_node_placeholders_expand_as_in_swarm(
    text: str, replicated: str, everywhere: str
) -> None:
    """A task of a service with one a node has the node's id where others have their slot."""
    assert expand_placeholders(text, VALUES.root_value) == replicated
    assert expand_placeholders(text, replace(VALUES, slot=0).root_value) == everywhere


def test_a_standalone_services_name_has_no_project_prefix() -> None:
    """As `docker service ls` says it."""
    own = replace(VALUES, project=STANDALONE_SERVICES_PROJECT)
    assert expand_placeholders("{{.Service.Name}} {{.Task.Name}}", own.root_value) == "web web.2.t1"


def test_service_id_is_equal_across_tasks_and_differs_between_services() -> None:
    """It follows from the service's name."""
    ids = {
        str(expand_placeholders("{{.Service.ID}}", each.root_value))
        for each in (VALUES, replace(VALUES, task_id="t2"), replace(VALUES, service="db"))
    }
    assert len(ids) == 2
    assert {len(each) for each in ids} == {26}


def test_only_hostname_environment_values_and_mounts_are_expanded() -> None:
    """Everything else stays to the letter, though it looks like a template."""
    docker = "{{.ID}} {{.Task.Slot}}"
    container = ContainerSpec(
        IMAGE,
        placeholders=True,
        entrypoint=(docker,),
        command=(docker,),
        environment=(EnvVar("A", "{{.Task.Slot}}"), EnvVar("B", None), EnvVar("{{.C}}", "c")),
        hostname="web-{{.Task.Slot}}",
        labels=(("a", docker),),
        annotations=(("a", docker),),
        logging=Logging("json-file", (("tag", "{{.Name}}"),)),
        healthcheck=Healthcheck(HealthcheckKind.SHELL, (docker,)),
        mounts=(
            Mount(MountKind.BIND, "/srv/{{.Node.Hostname}}", "/data/{{.Task.Slot}}"),
            Mount(
                MountKind.VOLUME, "", "/a", volume=VolumeOptions(labels=(("n", "{{.Node.ID}}"),))
            ),
            Mount(MountKind.VOLUME, "data", "/b"),
        ),
    )
    mistakes: TemplateProblems = {}
    filled = expand_container(container, VALUES, mistakes)
    assert not mistakes
    assert filled == replace(
        container,
        environment=(EnvVar("A", "2"), EnvVar("B", None), EnvVar("{{.C}}", "c")),
        hostname="web-2",
        mounts=(
            Mount(MountKind.BIND, "/srv/n1", "/data/2"),
            Mount(MountKind.VOLUME, "", "/a", volume=VolumeOptions(labels=(("n", "id1"),))),
            container.mounts[2],
        ),
    )


@pytest.mark.parametrize(
    "text",
    [
        "{{range .}}{{.Message}}{{end}}",
        "{{.Title}}",
        "{{ .Entry.Image }}",
        "{{json .}}",
        "{{ HOMEPAGE }}",
        "{{",
        "{{.Tasks}}",
    ],
)
def test_a_non_swarm_template_in_an_environment_variable_is_not_expanded(text: str) -> None:
    """Compose files hand templates to programs there; none of these would run on Swarm."""
    container = ContainerSpec(IMAGE, environment=(EnvVar("TEMPLATE", text),))
    assert not container_has_placeholders(container, ())
    container = replace(container, placeholders=True)  # of another variable
    mistakes: TemplateProblems = {}
    assert expand_container(container, VALUES, mistakes) == container
    assert not mistakes


def test_every_invalid_placeholder_is_reported_with_its_path() -> None:
    """What is wrong stays as it was, and the rest is filled in."""
    container = ContainerSpec(
        IMAGE,
        placeholders=True,
        hostname="{{.Hostname}}",
        environment=(EnvVar("A", "{{.Task.Nme}}"), EnvVar("B", "{{.Task.Slot}}")),
        mounts=(Mount(MountKind.BIND, "/{{.Foo}}", "/{{"),),
    )
    mistakes: TemplateProblems = {}
    filled = expand_container(container, VALUES, mistakes)
    assert [*mistakes] == [
        ("hostname",),
        ("environment", "A"),
        ("volumes", 0, "source"),
        ("volumes", 0, "target"),
    ]
    assert filled == replace(container, environment=(container.environment[0], EnvVar("B", "2")))


@pytest.mark.parametrize(("length", "is_right"), [(62, True), (63, False)])
def test_a_host_name_has_at_most_64_bytes(length: int, is_right: bool) -> None:
    """The kernel takes no more; the text with its placeholders may be longer."""
    hostname = "{{/* of the task in */}}{{.Node.Hostname}}" + "x" * length
    container = ContainerSpec(IMAGE, hostname=hostname, placeholders=True)
    mistakes: TemplateProblems = {}
    expand_container(container, VALUES, mistakes)
    assert [*mistakes] == ([] if is_right else [("hostname",)])


def test_volume_name_options_and_labels_are_expanded_per_task() -> None:
    """Those of the task that mounts it."""
    volume = VolumeSpec(
        "data",
        "data-{{.Task.Slot}}",
        driver_opts=(("device", ":/{{.Service.Name}}"),),
        labels=(("node", "{{.Node.Hostname}}"),),
    )
    mistakes: TemplateProblems = {}
    assert expand_volume(volume, VALUES, mistakes) == VolumeSpec(
        "data", "data-2", driver_opts=(("device", ":/shop_web"),), labels=(("node", "n1"),)
    )
    assert not mistakes
    expand_volume(replace(volume, name="{{.Task.Slot}}"), VALUES, mistakes)
    assert [*mistakes] == [("name",)]


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("data", ValueScope.SERVICE),
        ("{{.Service.Name}}-data", ValueScope.SERVICE),
        ("data-{{.Task.Slot}}", ValueScope.SLOT),
        ('{{if eq $.Task.Slot "1"}}a{{else}}b{{end}}', ValueScope.SLOT),
        ("data-{{.Node.Hostname}}-{{.Task.Slot}}", ValueScope.TASK),
        ("data-{{.Task.Name}}", ValueScope.TASK),
        ("{{with .Task}}{{.ID}}{{end}}", ValueScope.TASK),
        ("{{with $}}{{.Task.ID}}{{end}}", ValueScope.TASK),
        ("{{", ValueScope.TASK),
    ],
)
def test_a_name_template_determines_service_slot_or_task_scope(
    name: str, expected: ValueScope
) -> None:
    """It decides whether data in a volume of that name belongs to a service, a slot or a task."""
    assert value_scope(name) is expected


@pytest.mark.parametrize(
    ("template", "name", "expected"),
    [
        ("data", "data", True),
        ("data", "data2", False),
        ("data-{{.Task.Slot}}", "data-12", True),
        ("data-{{.Task.Slot}}", "shop_data", False),
        ("a{{.Task.Slot}}b{{.Node.ID}}c", "a1b2c", True),
        ("a{{.Task.Slot}}b{{.Node.ID}}c", "a1c", False),
        ("a{{.Task.Slot}}a", "a", False),
        ('{{if eq .Task.Slot "1"}}first{{else}}other{{end}}-x', "other-x", True),
        ("{{" * 9, "{{" * 9, True),
    ],
)
def test_could_expand_to_matches_volume_names_against_a_name_template(
    template: str, name: str, expected: bool
) -> None:
    """`dray down --volumes` removes them, and none that only looks a little like them."""
    assert could_expand_to(template, name) is expected


def test_placeholders_are_detected_in_hostname_and_volumes_but_not_in_command() -> None:
    """It runs on nodes of older releases, and its text means what it did before."""
    assert not container_has_placeholders(ContainerSpec(IMAGE, command=("{{.Task.Slot}}",)), ())
    container = ContainerSpec(IMAGE, hostname="web-{{.Task.Slot}}")
    assert container_has_placeholders(container, ())
    assert expand_container(container, VALUES, {}) is container, "it is not marked"
    assert container_has_placeholders(ContainerSpec(IMAGE), [VolumeSpec("a", "{{.Task.Slot}}-a")])


# ---- configs and secrets -------------------------------------------------------------------------


def content(template: bytes) -> bytes | TemplateProblem:
    """Return what a config becomes for a service with a config, two secrets and a variable."""
    container = ContainerSpec(
        IMAGE,
        placeholders=True,
        environment=(EnvVar("PORT", "80"), EnvVar("NONE", None)),
        configs=(FileMount("site", "/site"), FileMount("main", "/etc/main.conf")),
        secrets=(FileMount("key", "/run/secrets/key"), FileMount("pin", "/run/secrets/code")),
    )
    secrets = {"key": b"k\xff{{.Task.Slot}}", "pin": b"1234"}
    return expand_file_content(VALUES, container, template, secrets, {"site": b"s", "main": b"m"})


@pytest.mark.parametrize(
    ("template", "expected"),
    [
        (b"slot {{.Task.Slot}}\n", b"slot 2\n"),
        (b'{{env "PORT"}} {{env "NONE"}}{{env "OTHER"}}.', b"80 ."),
        (b'{{secret "code"}} {{secret "/run/secrets/code"}}', b"1234 1234"),
        (b'{{secret "key"}}', b"k\xff{{.Task.Slot}}"),
        (b'{{config "site"}}{{config "/etc/main.conf"}}', b"sm"),
        (b"\xff\xfe{{.Task.Slot}}\r\n", b"\xff\xfe2\r\n"),
    ],
)
def test_templated_content_can_use_variables_secrets_and_configs(
    template: bytes, expected: bytes
) -> None:
    """Under the names that they are mounted by; what they contain is no template there."""
    assert content(template) == expected


@pytest.mark.parametrize(
    "template", [b'{{secret "pin"}}', b'a\n{{config "x"}}', b"{{env}}", b"{{.Message}}"]
)
def test_an_error_in_templated_content_is_reported_with_its_line(
    template: bytes, check_text
) -> None:
    """With the line."""
    found = content(template)
    assert isinstance(found, TemplateProblem)
    check_text(str(found))
