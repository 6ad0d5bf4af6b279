"""Implements the helper process in which `nft.py` calls libnftables.

`python -I -S nft_child.py FD LIBRARY` serves requests on the socket FD, and ends when the other end
is closed. It ignores the signals that end a daemon, which needs it to withdraw its tasks. To be
small and quick to start it imports little, and nothing of dray's.

Protocol, in native byte order: first `HANDSHAKE_HEADER` and that many netlink ports; then for each
request `REQUEST_HEADER` and the text, answered by `REPLY_HEADER`, the output and the error
messages.
"""

import ctypes
import os
import select
import signal
import struct
import sys
from io import BufferedReader, BufferedWriter

HANDSHAKE_HEADER = struct.Struct("=I")  # count of the netlink ports that follow
NETLINK_PORT_FIELD = struct.Struct("=I")
REQUEST_HEADER = struct.Struct("=II")  # output flags, length of the text in bytes
REPLY_HEADER = struct.Struct("=III")  # 1 after a failure, lengths of output and messages in bytes
EXIT_LIBRARY_MISSING = 3  # exit status without the library
NETLINK_NETFILTER = 12
MALLOC_TRIM_AFTER_IDLE_S = 1.0  # after so long without a request memory is given back


def list_own_netlink_ports() -> list[int]:
    """Return the ports of this process's netlink sockets to netfilter."""
    inodes = set()
    for name in os.listdir("/proc/self/fd"):
        try:
            inodes.add(os.readlink(f"/proc/self/fd/{name}"))
        except FileNotFoundError:  # the listing's own
            continue
    with open("/proc/self/net/netlink") as table:
        rows = [line.split() for line in table.readlines()[1:]]
    return [
        int(port)
        for _, protocol, port, *_, inode in rows
        if int(protocol) == NETLINK_NETFILTER and f"socket:[{inode}]" in inodes
    ]


def load_library(name: str) -> ctypes.CDLL:
    """Return the library with the signatures of its functions; without it the process ends."""
    try:
        library = ctypes.CDLL(name)
    except OSError:  # the parent reads the exit code
        sys.exit(EXIT_LIBRARY_MISSING)
    context, text = ctypes.c_void_p, ctypes.c_char_p
    for function, result, arguments in (
        ("nft_ctx_new", context, [ctypes.c_uint32]),
        ("nft_ctx_buffer_output", ctypes.c_int, [context]),
        ("nft_ctx_buffer_error", ctypes.c_int, [context]),
        ("nft_ctx_output_set_flags", None, [context, ctypes.c_uint]),
        ("nft_ctx_get_output_buffer", text, [context]),
        ("nft_ctx_get_error_buffer", text, [context]),
        ("nft_run_cmd_from_buffer", ctypes.c_int, [context, text]),
    ):
        symbol = getattr(library, function)
        symbol.restype, symbol.argtypes = result, arguments
    return library


def read_exactly(requests: BufferedReader, size_bytes: int) -> bytes:
    """Return that many bytes; when the other end is closed, the process ends."""
    data = requests.read(size_bytes)
    if len(data) < size_bytes:
        sys.exit(0)
    return data


def serve(requests: BufferedReader, answers: BufferedWriter, library: ctypes.CDLL) -> None:
    """Carry out requests until the other end is closed."""
    context = library.nft_ctx_new(0)
    library.nft_ctx_buffer_output(context)
    library.nft_ctx_buffer_error(context)
    library.nft_run_cmd_from_buffer(context, b"list tables")  # opens the socket to the kernel
    ports = list_own_netlink_ports()
    answers.write(HANDSHAKE_HEADER.pack(len(ports)) + b"".join(map(NETLINK_PORT_FIELD.pack, ports)))
    trim = getattr(ctypes.CDLL(None), "malloc_trim", None)  # glibc's
    while True:
        answers.flush()
        if trim is not None and not select.select([requests], [], [], MALLOC_TRIM_AFTER_IDLE_S)[0]:
            trim(0)
        flags, size_bytes = REQUEST_HEADER.unpack(read_exactly(requests, REQUEST_HEADER.size))
        text = read_exactly(requests, size_bytes)
        library.nft_ctx_output_set_flags(context, flags)
        failed = library.nft_run_cmd_from_buffer(context, text)
        output = library.nft_ctx_get_output_buffer(context)
        errors = library.nft_ctx_get_error_buffer(context)
        answers.write(REPLY_HEADER.pack(bool(failed), len(output), len(errors)) + output + errors)


def main() -> None:
    """Serve until the other end is closed."""
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)
    connection, library = int(sys.argv[1]), load_library(sys.argv[2])
    with open(connection, "rb") as requests, open(os.dup(connection), "wb") as answers:
        serve(requests, answers, library)


if __name__ == "__main__":
    try:
        main()
    except BrokenPipeError, ConnectionResetError:
        sys.exit(0)  # the daemon has ended meanwhile
