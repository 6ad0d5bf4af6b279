"""Implements the hooks of the OS packages: `python -m dray.cli.machine.packaged VERB`.

`install` copies the package's bundle to /opt/dray and switches to it; `remove` undoes that as far
as nothing needs it. `complete` adds what a node that an older release set up lacks; the node daemon
runs it at its start. All are idempotent. Releases that no package installed are never removed here.
"""

from __future__ import annotations

import asyncio
import contextlib
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from dray.bundle.archive import read_manifest
from dray.bundle.running import find_running_bundle
from dray.cluster.docker_sockets import QUESTIONS
from dray.errors import DrayError
from dray.host import releases
from dray.host.installation import is_node, restart_daemons, switch_release
from dray.host.layout import HostLayout
from dray.host.supervision.services import control_socket_path, detect_service_manager
from dray.utils.atomic_files import link_file, write_file

_RECORD_NAME: Final = ".packaged"  # the versions that packages have installed
_LEGACY_PROGRAMS: Final = ("bin/dray", "bin/python")


def install_package(layout: HostLayout, bundle: Path) -> None:
    """Install a package's bundle and switch to it, unless a later one came from elsewhere."""
    version, previous = read_manifest(bundle).version, releases.read_current_release(layout)
    packaged = _read_packaged_releases(layout)
    if version not in releases.list_releases(layout):
        packaged.add(version)
    releases.install_release(layout, bundle)
    write_file(layout.releases_directory / _RECORD_NAME, "\n".join(sorted(packaged)).encode())
    is_older = releases.version_sort_key(version) < releases.version_sort_key(previous)
    if is_older and previous not in packaged:
        _warn(f"this host keeps running {previous}, which is later than the package's {version}")
        return
    if not previous:
        _link_legacy_programs(layout)
    asyncio.run(switch_release(layout, version))
    asyncio.run(restart_daemons(layout))
    if previous != version:
        _prune_packaged_releases(layout, keep=previous)


def remove_package(layout: HostLayout) -> None:
    """Remove the unused releases of packages. A node keeps its current one, and keeps running."""
    link, current = layout.current_release_link, releases.read_current_release(layout)
    if current and (is_node(layout) or current in releases.list_running_releases(layout)):
        _warn(
            f"this host keeps running {link.resolve()}; to end that, run `{link}/bin/dray leave` "
            f"and remove {layout.releases_directory}"
        )
    elif current in _read_packaged_releases(layout):
        for path in (
            layout.root / "usr/local/bin/dray",
            *(layout.releases_directory / name for name in _LEGACY_PROGRAMS),
        ):
            if path.is_symlink() and path.readlink().is_relative_to(link):
                path.unlink()
        link.unlink()
    _prune_packaged_releases(layout)


async def start_missing_docker_api(layout: HostLayout) -> None:
    """Start the Docker API service on a host that was set up without it; a disabled one stays."""
    if await asyncio.to_thread(_lacks_docker_api, layout):
        try:
            services = await asyncio.to_thread(detect_service_manager, layout)
            await services.start("docker-api")
        except DrayError as error:  # everything else is there
            _warn(str(error))


def main(arguments: Sequence[str]) -> None:
    """Run the action that the only argument names."""
    layout, bundle = HostLayout(), find_running_bundle()
    try:
        match arguments:
            case ["install"] if bundle is not None:
                install_package(layout, bundle)
            case ["remove"]:
                remove_package(layout)
            case ["complete"]:
                asyncio.run(detect_service_manager(layout).update_definitions())
                asyncio.run(start_missing_docker_api(layout))
            case ["restart"]:
                asyncio.run(restart_daemons(layout))
            case _:
                sys.exit("dray: expected install (in a bundle), remove, complete or restart")
    except (DrayError, OSError) as error:
        sys.exit(f"dray: {error}")


def _lacks_docker_api(layout: HostLayout) -> bool:
    """Return whether a node's unit for the sockets is missing, or is from before the second one."""
    unit = layout.root / "etc/systemd/system/dray-docker-api.socket"
    if not layout.node_settings_file.exists() or unit.is_symlink():  # a masked unit is a link
        return False
    return not unit.exists() or QUESTIONS not in unit.read_text("utf-8", "replace")


def _link_legacy_programs(layout: HostLayout) -> None:
    """Keep the paths of the package before bundles: `dray daemon` and users' units start them."""
    if layout.settings_directory.exists() or control_socket_path(layout).exists():
        for name in _LEGACY_PROGRAMS:
            if not (path := layout.releases_directory / name).exists():  # else it is pip's
                path.parent.mkdir(exist_ok=True)
                link_file(path, layout.current_release_link / name)


def _read_packaged_releases(layout: HostLayout) -> set[str]:
    with contextlib.suppress(FileNotFoundError):
        recorded = (layout.releases_directory / _RECORD_NAME).read_text().split()
        return {*recorded} & {*releases.list_releases(layout)}
    return set()


def _prune_packaged_releases(layout: HostLayout, keep: str = "") -> None:
    others = {*releases.list_releases(layout)} - _read_packaged_releases(layout)
    releases.prune_releases(layout, {*others, keep})
    remaining = "\n".join(sorted(_read_packaged_releases(layout)))
    write_file(layout.releases_directory / _RECORD_NAME, remaining.encode())


def _warn(text: str) -> None:
    print(f"dray: {text}", file=sys.stderr)
