"""Watches local files until Ctrl-C, and syncs, rebuilds or restarts services when they change."""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import itertools
import os
from collections.abc import Callable, Iterator, Mapping
from typing import TYPE_CHECKING, Final

from dray.cli.base.connection import open_client
from dray.cli.base.exit_status import ExitCode
from dray.cli.workflows.file_sync.containers import ContainerSync
from dray.cli.workflows.file_sync.core import WatchActions, WatchRule, plan_actions
from dray.errors import DrayError, UsageError
from dray.utils import strict_path

if TYPE_CHECKING:
    from dray.cli.base.context import Context


POLL_INTERVAL_MS: Final = 3_000  # to notice new containers
DEBOUNCE_MS: Final = 300  # an editor, or a branch that is checked out, writes many files
SERVICES_SHOWN_MAX: Final = 5
IGNORED_DIRECTORIES: Final = (".git",)

DeployFunction = Callable[[argparse.Namespace, "Context"], int]


def watch_files(
    args: argparse.Namespace,
    context: Context,
    project: str,
    rules: tuple[WatchRule, ...],
    deploy: DeployFunction,
) -> ExitCode:
    """Keep services in sync with their local files.

    Args:
        args: The command line of `dray up`, for what is deployed again.
        deploy: Does what `dray up` does.

    Raises:
        UsageError: There is nothing to watch.
    """
    if not rules:
        raise UsageError(
            "there is nothing to watch", hint="add `develop.watch` to a service of the file"
        )
    services = sorted({rule.service for rule in rules})
    shown = ", ".join(services[:SERVICES_SHOWN_MAX])
    if services[SERVICES_SHOWN_MAX:]:
        shown += f" and {len(services) - SERVICES_SHOWN_MAX} more"

    def say(text: str) -> None:
        print(text, file=context.err, flush=True)

    containers = ContainerSync(project, say)
    initial_files = {
        path: True for rule in rules if rule.initial_sync for path in _walk_files(rule.path)
    }
    initial_rules = [rule for rule in rules if rule.initial_sync]
    say(f"watching the files of {shown}; Ctrl-C stops watching, and the services keep running")
    # Ctrl-C is the normal end, also during a sync: one runs at every poll.
    with contextlib.suppress(KeyboardInterrupt):
        initial = plan_actions(initial_files, initial_rules)
        later = (plan_actions(paths_present, rules) for paths_present in _watch_paths(rules))
        for actions in itertools.chain((initial,), later):
            if not _apply_actions(args, context, deploy, containers, actions, say):
                return ExitCode.INTERRUPTED
    return ExitCode.CONVERGED


def _watch_paths(rules: tuple[WatchRule, ...]) -> Iterator[dict[str, bool]]:
    """Yield each batch of changed files, with whether each exists; an empty one at every poll."""
    import watchfiles

    paths = sorted({rule.path for rule in rules if os.path.exists(rule.path)})
    for changes in watchfiles.watch(
        *paths,
        watch_filter=watchfiles.DefaultFilter(ignore_dirs=IGNORED_DIRECTORIES),
        step=DEBOUNCE_MS,
        rust_timeout=POLL_INTERVAL_MS,
        yield_on_timeout=True,
    ):
        paths_present = {path: True for _, changed in changes for path in _walk_files(changed)}
        yield paths_present | {path: False for _, path in changes if not strict_path.lexists(path)}


def _walk_files(path: str) -> Iterator[str]:
    """Yield a file, or those in a directory; nothing when it is gone."""
    if not os.path.isdir(path):
        if os.path.lexists(path):
            yield path
        return
    for directory, subdirectories, names in os.walk(path):
        subdirectories[:] = [name for name in subdirectories if name not in IGNORED_DIRECTORIES]
        yield from (os.path.join(directory, name) for name in names)


def _apply_actions(
    args: argparse.Namespace,
    context: Context,
    deploy: DeployFunction,
    containers: ContainerSync,
    actions_by_service: Mapping[str, WatchActions],
    report: Callable[[str], None],
) -> bool:
    """Run the actions; return False if Ctrl-C interrupted a deployment.

    A failure is printed and does not stop the watch.
    """
    copied = {
        name: actions
        for name, actions in actions_by_service.items()
        if not actions.needs_rebuild and (actions.files_to_copy or actions.paths_to_remove)
    }
    containers.record_changes(copied)
    for service, actions in actions_by_service.items():
        if not (actions.needs_rebuild or actions.needs_redeploy or actions.needs_restart):
            continue
        flags = argparse.Namespace(**vars(args))
        flags.services, flags.no_deps, flags.remove_orphans = [service], True, False
        flags.scales = [scale for scale in args.scales if scale[0] == service]
        flags.build, flags.no_build = actions.needs_rebuild, not actions.needs_rebuild
        flags.force_recreate, flags.no_recreate = actions.needs_restart, False
        report(f"{service}: {'rebuilding it' if actions.needs_rebuild else 'restarting it'}")
        try:
            if deploy(flags, context) == ExitCode.CONVERGED and actions.needs_rebuild:
                containers.clear_service_changes(service)
        except DrayError as error:
            context.warn(str(error))
        except KeyboardInterrupt:
            context.warn(f"interrupted before {service} was updated; see `dray ps`")
            return False
    if not containers.has_no_changes:
        try:
            asyncio.run(_sync_containers(context, containers, copied))
        except DrayError as error:
            context.warn(str(error))
    return True


async def _sync_containers(
    context: Context, containers: ContainerSync, works: Mapping[str, WatchActions]
) -> None:
    async with open_client(context) as client:
        await containers.sync_containers(client, works)
