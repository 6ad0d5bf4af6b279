"""Traffic between containers of two hosts, and a capture of the wire, for encryption's tests."""

from __future__ import annotations

import contextlib
import json
import subprocess
import sys
import time

COMPOSE = """
name: wire
services:
{services}
networks:
  default: {{driver_opts: {options}}}
"""
SERVICE = """
  {name}:
    image: dray-test/web:1
    deploy:
      placement: {{constraints: [node.hostname == {name}]}}
      update_config: {{monitor: 0s}}
"""
MARKER = "plain-text-marker"
ECHO_PORT = 7100
# Each program prints "ready", runs until SIGTERM, and prints its counts.
PREAMBLE = f"""
import collections, contextlib, json, signal, socket, sys, threading, time
counts, MARKER, PORT = collections.Counter(), b"{MARKER}", {ECHO_PORT}
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
def start(function, *arguments):
    threading.Thread(target=function, args=arguments, daemon=True).start()
"""
EPILOGUE = """
print("ready", flush=True)
signal.sigwait([signal.SIGTERM])
print(json.dumps(dict(counts)), flush=True)
"""
SERVER = """
def echo(client):
    with client, contextlib.suppress(ConnectionResetError):
        while data := client.recv(65536):
            client.sendall(data)
def accept(listener):
    while True:
        start(echo, listener.accept()[0])
def echo_datagrams(listener):
    while True:
        listener.sendto(*listener.recvfrom(2000))
datagrams = socket.socket(type=socket.SOCK_DGRAM)
datagrams.bind(("", PORT))
start(accept, socket.create_server(("", PORT), backlog=512))
start(echo_datagrams, datagrams)
"""
# TCP hides a lost packet, so datagrams count those.
CLIENT = """
address, pause_s, BODY = (sys.argv[1], PORT), float(sys.argv[2]), MARKER * 300
def exchange(connection):
    connection.sendall(BODY)
    received = b""
    while len(received) < len(BODY) and (data := connection.recv(65536)):
        received += data
    if received != BODY:
        raise OSError("wrong response")
def request():
    with socket.create_connection(address, 10) as connection:
        exchange(connection)
def send_datagram():
    datagrams.send(MARKER)
    datagrams.recv(2000)
def repeat(name, action):
    while True:
        began = time.strftime("%T")
        try:
            action()
            counts[name] += 1
        except OSError as error:
            counts[f"{name}_failed"] += 1
            print(began, name, repr(error), file=sys.stderr)
        time.sleep(pause_s)
lasting = socket.create_connection(address, 10)
datagrams = socket.socket(type=socket.SOCK_DGRAM)
datagrams.connect(address)
datagrams.settimeout(10)
start(repeat, "requests", request)
start(repeat, "long_lived", lambda: exchange(lasting))
start(repeat, "datagrams", send_datagram)
"""
# Sends without waiting, so that packets are always on their way.
GAPS = """
datagrams = socket.socket(type=socket.SOCK_DGRAM)
datagrams.connect((sys.argv[1], PORT))
def send():
    while True:
        with contextlib.suppress(OSError):
            datagrams.send(MARKER + repr(time.monotonic()).encode())
            counts["sent"] += 1
        time.sleep(0.005)
def receive():
    last_s = time.monotonic()
    while True:
        with contextlib.suppress(OSError):
            sent_s, now_s = float(datagrams.recv(2000)[len(MARKER):]), time.monotonic()
            counts["received"] += 1
            counts["round_trip_ms"] = round(1000 * (now_s - sent_s), 1)
            counts["gap_s"], last_s = max(counts["gap_s"], round(now_s - last_s, 2)), now_s
            counts["last_s"] = now_s
start(send)
start(receive)
"""
CAPTURE = """
def capture(wire):
    while True:
        frame = wire.recv(70000)
        port = int.from_bytes(frame[36:38]) if frame[23] == socket.IPPROTO_UDP else 0
        counts["plain"] += MARKER in frame or port == 4790
        counts["wireguard"] += port in (7409, 7410)
# With a protocol, the socket would get the frames of all interfaces until it is bound.
wire = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, 0)
wire.bind(("eth0", 3))
start(capture, wire)
"""


def deploy(cluster, *, is_encrypted=False):
    """Run a container on each host, named as the host."""
    services = "".join(SERVICE.format(name=host.name) for host in cluster.lab.hosts)
    options = '{encrypted: "true"}' if is_encrypted else "{}"
    cluster.up(COMPOSE.format(services=services, options=options))


def deploy_from(machines, host, **variables):
    """Do the same as a user on a host, with a network that requires encryption."""
    services = "".join(SERVICE.format(name=member.name) for member in machines.lab.hosts)
    compose = COMPOSE.format(services=services, options='{encrypted: "true"}')
    host.exec(["tee", "/run/compose.yaml"], stdin_text=compose)
    machines.dray(host, "up", "-f", "/run/compose.yaml", **variables)


def find_container(host):
    """Return the process id and the address of a host's container."""
    (container,) = host.containers("dray.project=wire")
    (network,) = container.attrs["NetworkSettings"]["Networks"].values()
    return container.attrs["State"]["Pid"], network["IPAddress"]


@contextlib.contextmanager
def _run(host, program, *arguments, pid=None):
    """Run a program on a host, or in a process's network; yield its counts, filled at the end."""
    enter = ("nsenter", f"--net=/proc/{pid}/ns/net") if pid else ()
    command = [*enter, sys.executable, "-c", PREAMBLE + program + EPILOGUE, *arguments]
    process, counts = host.popen(command, stdout=subprocess.PIPE), {}
    try:
        assert process.stdout.readline() == b"ready\n"
        yield counts
    finally:
        process.terminate()
        counts |= json.loads(process.communicate()[0] or "{}")


@contextlib.contextmanager
def traffic(source, target, pause_s=0.02):
    """Send requests, datagrams and data on one connection between two hosts' containers."""
    target_pid, address = find_container(target)
    with (
        _run(target, SERVER, pid=target_pid),
        _run(source, CLIENT, address, str(pause_s), pid=find_container(source)[0]) as counts,
    ):
        yield counts


@contextlib.contextmanager
def gaps(source, target):
    """Stream datagrams between two hosts' containers; `gap_s` is the longest time without reply."""
    target_pid, address = find_container(target)
    with (
        _run(target, SERVER, pid=target_pid),
        _run(source, GAPS, address, pid=find_container(source)[0]) as counts,
    ):
        yield counts
        ended_s = time.monotonic()
    counts["gap_s"] = max(counts.get("gap_s", 0), round(ended_s - counts.pop("last_s", 0), 2))


def capture(host):
    """Count a host's packets on the wire: `plain` ones of the tunnel, and those of `wireguard`."""
    return _run(host, CAPTURE)


def reaches(source, target):
    """Return whether one host's container gets a page from the other's."""
    (container,) = source.containers("dray.project=wire")
    url = f"http://{find_container(target)[1]}/"
    return container.exec_run(["timeout", "2", "wget", "-qO-", url]).exit_code == 0
