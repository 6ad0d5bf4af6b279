"""Remembers each task's secrets and passwords, to hide them wherever the node quotes its output.

Output is filtered before it is shortened, which could leave a part of a value. The values stay
until the task is removed, because its spec leaves with its assignment.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

from dray.model import ContainerSpec, EnvVar
from dray.names import TaskId
from dray.node.agent.core.assignment import AssignedTasks
from dray.node.agent.tasks.contents import ContentFileStore
from dray.node.runtime.core.exits import describe_check_failure
from dray.node.runtime.interface import Container
from dray.utils.secret_text import hide_known_text, list_secret_values


class KnownSecrets:
    """The values that quotes of the node's tasks must not show."""

    def __init__(self, contents: ContentFileStore) -> None:
        self._contents = contents
        self._values_by_task: dict[TaskId, tuple[str, ...]] = {}

    async def load(self, assigned: AssignedTasks | None) -> None:
        """Remember the values of the tasks that an earlier daemon has started."""
        files = await self._contents.read_all_secret_files()
        self._values_by_task = {key: _list_values(None, texts) for key, texts in files.items()}
        if assigned is not None:
            for task_id, task in assigned.tasks.items():
                spec = assigned.get_spec_entry(task).template.container
                self._values_by_task[task_id] = _list_values(spec, files.get(task_id, ()))

    async def remember(self, task_id: TaskId, spec: ContainerSpec) -> None:
        """Remember the values of a task, once its files are written."""
        files = await self._contents.read_secret_files(task_id) if spec.secrets else ()
        self._values_by_task[task_id] = _list_values(spec, files)

    def forget(self, task_id: TaskId) -> None:
        """Forget the values of a task that is removed."""
        self._values_by_task.pop(task_id, None)

    def get_values(self, task_id: TaskId) -> tuple[str, ...]:
        """Return the values of a task."""
        return self._values_by_task.get(task_id, ())

    def hide_in_check(self, container: Container) -> Container:
        """Return a container whose `check_failure` shows no value of its task."""
        if container.identity is None or not container.check_failure:
            return container
        hidden = self.get_values(container.identity.task_id)
        return replace(container, check_failure=describe_check(container, hidden))


def describe_check(container: Container, hidden: Iterable[str]) -> str:
    """Return a container's `check_failure` without these values."""
    if container.failed_check is None:
        return container.check_failure
    exit_code, output = container.failed_check
    return describe_check_failure(exit_code, hide_known_text(output, hidden))


def list_passwords(environment: Iterable[EnvVar], files: Iterable[str] = ()) -> tuple[str, ...]:
    """Return the values to hide among variables and the contents of secrets."""
    return tuple(list_secret_values((*(item.value or "" for item in environment), *files)))


def _list_values(spec: ContainerSpec | None, files: Iterable[str]) -> tuple[str, ...]:
    return list_passwords(spec.environment if spec else (), files)
