"""Maps dray's services and resources to their names and ids in Docker's API.

The service `web` of the project `shop` is the service `shop_web` of the stack `shop`. Services
without a stack belong to the project `no-stack` and keep their plain name.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Final

from dray.docker_api.core.values import Json, derive_object_id, get_string_map
from dray.model import ConfigSpec, NetworkSpec, ProjectSpec, SecretSpec, StringMap, VolumeSpec
from dray.templates.swarm import STANDALONE_SERVICES_PROJECT

STACK_LABEL: Final = "com.docker.stack.namespace"
IMAGE_LABEL: Final = "com.docker.stack.image"
"""What `docker stack deploy` compares the file's image with."""


def add_stack_label(project: str, labels: StringMap) -> dict[str, str]:
    """Return an object's labels plus the stack label of its project."""
    return dict(labels) | ({} if project == STANDALONE_SERVICES_PROJECT else {STACK_LABEL: project})


def get_user_labels(spec: Json) -> dict[str, str]:
    """Return the labels without Docker's stack and image labels."""
    labels = get_string_map(spec, "Labels")
    return {key: value for key, value in labels.items() if key not in (STACK_LABEL, IMAGE_LABEL)}


@dataclass(frozen=True, slots=True)
class ProjectResources:
    """A project's networks, volumes, configs and secrets, by Compose key."""

    project: str
    networks: Mapping[str, NetworkSpec]
    volumes: Mapping[str, VolumeSpec]
    configs: Mapping[str, ConfigSpec]
    secrets: Mapping[str, SecretSpec]

    @classmethod
    def from_spec(cls, spec: ProjectSpec) -> ProjectResources:
        """Index the resources of a project."""
        return cls(
            spec.name,
            _index_by_key(spec.networks),
            _index_by_key(spec.volumes),
            _index_by_key(spec.configs),
            _index_by_key(spec.secrets),
        )

    def get_network_name(self, key: str) -> str:
        """Return the full name of a network."""
        spec = self.networks.get(key)
        return spec.name if spec else f"{self.project}_{key}"

    def get_volume_name(self, key: str) -> str:
        """Return the name of a Docker volume."""
        spec = self.volumes.get(key)
        return spec.name if spec else f"{self.project}_{key}"

    def get_config_name(self, key: str) -> str:
        """Return the full name of a config."""
        spec = self.configs.get(key)
        return spec.name if spec else f"{self.project}_{key}"

    def get_secret_name(self, key: str) -> str:
        """Return the full name of a secret."""
        spec = self.secrets.get(key)
        return spec.name if spec else f"{self.project}_{key}"


def index_resource_names(projects: Iterable[ProjectSpec]) -> dict[str, dict[str, str]]:
    """Return the full names of what projects have made, by id and by name, for each section."""
    by_section: dict[str, dict[str, str]] = {"networks": {}, "configs": {}, "secrets": {}}
    for project in projects:
        for section, names in by_section.items():
            for entry in getattr(project, section):
                if not entry.external:
                    names[entry.name] = names[derive_object_id(section[:-1], entry.name)] = (
                        entry.name
                    )
    return by_section


def _index_by_key[ResourceT: (NetworkSpec, VolumeSpec, ConfigSpec, SecretSpec)](
    entries: Iterable[ResourceT],
) -> dict[str, ResourceT]:
    return {entry.key: entry for entry in entries}
