"""Runs the `dray` command as on macOS: `python tests/support/run_as_on_macos.py ARGUMENT…`.

Python loses the names that only Linux has, and the daemons' dependencies. /proc, /sys, C
libraries and Linux's tools are not found.
"""

from __future__ import annotations

import errno
import importlib
import os
import re
import sys
import types
from typing import Final

LINUX_NAMES: Final = {
    "errno": r"ENOKEY|EKEY.*|EREMOTEIO|ENOMEDIUM|EBADFD|ENONET|EUCLEAN",
    "fcntl": r"F_[GS]ETPIPE_SZ|F_.*SEAL.*|F_NOTIFY|FICLONE.*",
    "os": r"sched_[gs]etaffinity|pipe2|fdatasync|.*xattr|O_(PATH|TMPFILE|NOATIME|DIRECT)|memfd_.*"
    r"|pidfd_.*|P_PIDFD|posix_f.*|waitid|setns|unshare|CLONE_.*|eventfd.*|getrandom|splice"
    r"|copy_file_range|[gs]etres[ug]id|timerfd_.*",
    "resource": r"prlimit|RUSAGE_THREAD",
    "select": r"epoll|EPOLL.*",
    "signal": r"SIGRT.*|SIGPWR|sigtimedwait|sigwaitinfo|pidfd_.*",
    "socket": r"AF_(NETLINK|PACKET|VSOCK)|NETLINK_.*|SO_(PEERCRED|PASSCRED|MARK|BINDTODEVICE)"
    r"|SOCK_(CLOEXEC|NONBLOCK)|TCP_(KEEPIDLE|USER_TIMEOUT|CORK|QUICKACK|INFO)|MSG_(MORE|ERRQUEUE)",
    "time": r"CLOCK_(BOOTTIME|TAI)|pthread_getcpuclockid",
}
DAEMON_MODULES: Final = (
    *("acme", "apprise", "cronsim", "dns", "grpc_health", "grpc_reflection", "joserfc", "numpy"),
    *("prometheus_client", "psutil", "re2", "structlog"),
)
LINUX_TOOLS: Final = frozenset({"ip", "nft", "iptables", "systemctl", "wg", "nsenter", "unshare"})


def refuse_linux(event: str, arguments: tuple) -> None:
    """Fail as if a file of Linux did not exist."""
    subject = str(arguments[0]) if arguments else ""
    if (
        (event in ("open", "os.listdir", "os.scandir") and re.match(r"/(proc|sys)\b", subject))
        or (event == "subprocess.Popen" and os.path.basename(subject) in LINUX_TOOLS)
        or (event == "ctypes.dlopen" and subject != "None")
    ):
        raise FileNotFoundError(errno.ENOENT, "only Linux has this", subject)


def pretend() -> None:
    """Change this process; call it before asyncio is imported."""
    for name, pattern in LINUX_NAMES.items():
        module = importlib.import_module(name)
        for attribute in filter(re.compile(pattern).fullmatch, dir(module)):
            delattr(module, attribute)
    selectors = importlib.import_module("selectors")
    selectors.DefaultSelector = selectors.PollSelector
    importlib.import_module("sysconfig").get_config_vars()  # their file is named after the platform
    os.process_cpu_count = os.cpu_count  # as Python defines it without CPU affinity
    sys.platform = "darwin"
    sys.modules["_scproxy"] = types.SimpleNamespace(_get_proxy_settings=dict, _get_proxies=dict)
    sys.modules.update(dict.fromkeys(DAEMON_MODULES))  # None: the import fails
    sys.addaudithook(refuse_linux)


if __name__ == "__main__":
    if not sys.flags.safe_path:
        del sys.path[0]  # tests/ has modules with the standard library's names
    pretend()
    from dray.cli.__main__ import main

    sys.exit(main())
