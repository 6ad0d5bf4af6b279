"""Defines the project that runs the ingress proxies, and the paths they share with the daemon.

Each ingress node runs one Caddy, the only service of a dedicated project. Routes are not part of
that project: the leader sends them to each node daemon, which configures its proxy.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import Final

from dray.model import (
    ConstraintOp,
    ContainerSpec,
    ImageOptions,
    Mount,
    MountKind,
    NetworkMode,
    Placement,
    PlacementConstraint,
    PortProtocol,
    ProjectSpec,
    PublishedPort,
    PublishMode,
    SecretSpec,
    ServiceKey,
    ServiceMode,
    ServiceModeKind,
    ServiceSpec,
    TaskTemplate,
    string_map,
)

PROXY: Final = ServiceKey("dray-ingress", "caddy")
IMAGE: Final = "caddy:2.11.9"  # the version that tests/upstream runs
FALLBACK_IMAGE: Final = IMAGE.rpartition(".")[0]  # not every release of Caddy gets an image
NODE_LABEL: Final = "ingress"
"""Unless all nodes run a proxy, those with this label set to "true" do."""
ON_DEMAND: Final = "on-demand"
"""While a node has this value in `NODE_LABEL`, `dray up` enables ingress for a host name."""
FOLDER: Final = "/run/dray/ingress"  # on the daemon's tmpfs; same path in the container
CONFIG: Final = "caddy.json"
REQUESTS: Final = "requests.log"
SOCKET: Final = "admin.sock"
ACME_URL: Final = "https://acme-v02.api.letsencrypt.org/directory"
EAB_SECRET: Final = "acme-eab-key"  # noqa: S105 - the name of a secret
"""The project's secret with the key of the external account binding; no container mounts it."""

PROXY_ONLY_HEADERS: Final = (
    *("Cf-Connecting-Ip", "Client-Ip", "Fastly-Client-Ip", "True-Client-Ip", "X-Client-Ip"),
    *("X-Cluster-Client-Ip", "X-Forwarded-Port", "X-Forwarded-Prefix", "X-Forwarded-Scheme"),
    *("X-Forwarded-Server", "X-Forwarded-Ssl"),
)
"""Frameworks believe these about the client or the URL, so only trusted proxies may send them."""

_ACCESS_LOG_LABEL: Final = "access-log"
# Suffixes for which no public CA issues certificates (RFC 2606, 6761, 6762, 8375, and ICANN).
_PRIVATE_DOMAIN_SUFFIXES: Final = (
    "test", "invalid", "localhost", "local", "internal", "home.arpa", "lan", "home", "corp",
    "intranet", "private", "localdomain",
)  # fmt: skip
PROXY_PORTS: Final = tuple(
    PublishedPort(port, port, protocol=protocol, mode=PublishMode.HOST)
    for port, protocol in (
        (80, PortProtocol.TCP),
        (443, PortProtocol.TCP),
        (443, PortProtocol.UDP),
    )
)


@dataclass(frozen=True, slots=True)
class Acme:
    """The ACME CA that issues certificates for public host names.

    Attributes:
        url: The CA's directory URL (RFC 8555).
        authority: CA bundle (PEM) that verifies the ACME server; empty: the host's trust store.
        email: Contact address of the account; empty: none.
        eab_key_id: Key id of the external account binding (EAB); empty: none.
        eab_key: The HMAC key of the binding, base64url. Stored as a secret, so `acme_of` leaves it
            empty.
    """

    url: str = ACME_URL
    authority: str = ""
    email: str = ""
    eab_key_id: str = ""
    eab_key: str = field(default="", repr=False)


@dataclass(frozen=True, slots=True)
class ProxyOptions:
    """How the proxies treat incoming requests. Changing these restarts no proxy.

    Attributes:
        trusted_proxies: Networks (CIDR) whose X-Forwarded-For and X-Forwarded-Proto are believed.
        proxy_protocol_from: Networks (CIDR) whose PROXY protocol headers are believed.
        kept_headers: Request headers with an underscore or a dot that are not dropped.
    """

    trusted_proxies: tuple[str, ...] = ()
    proxy_protocol_from: tuple[str, ...] = ()
    kept_headers: tuple[str, ...] = ()


_NO_OPTIONS: Final = ProxyOptions()


def is_staging(url: str) -> bool:
    """Return whether a directory URL names a test CA, whose certificates no client trusts."""
    return "staging" in url or ".test-api.pki.goog/" in url


def is_public(host: str) -> bool:
    """Return whether a public CA may certify a host name."""
    return "." in host.removeprefix("*.") and not any(
        host == suffix or host.endswith(f".{suffix}") for suffix in _PRIVATE_DOMAIN_SUFFIXES
    )


def proxy_project(
    image: str,
    acme: Acme,
    *,
    is_everywhere: bool,
    has_access_log: bool = False,
    options: ProxyOptions = _NO_OPTIONS,
) -> ProjectSpec:
    """Return the project that runs the proxies.

    Args:
        image: Caddy, 2.6 or later.
        acme: Is kept as labels of the project, and its EAB key as a secret.
        is_everywhere: On all nodes; else on those with `NODE_LABEL`.
        has_access_log: The proxies log each request.
        options: Are kept as labels of the project.
    """
    constraint = PlacementConstraint(f"node.labels.{NODE_LABEL}", ConstraintOp.EQUAL, "true")
    container = ContainerSpec(
        ImageOptions(image),
        command=("caddy", "run", "--config", f"{FOLDER}/{CONFIG}"),
        mounts=(
            Mount(MountKind.BIND, FOLDER, FOLDER),
            # The image declares volumes there; nothing in them needs to persist.
            Mount(MountKind.TMPFS, "", "/config"),
            Mount(MountKind.TMPFS, "", "/data"),
        ),
        # All requests wait while Caddy asks the name server: by default 5 s and more if a packet is
        # lost. Without a response it uses the service's own address.
        dns_opt=("timeout:1", "attempts:1"),
    )
    service = ServiceSpec(
        PROXY.service,
        TaskTemplate(container, network_mode=NetworkMode.HOST),
        mode=ServiceMode(ServiceModeKind.GLOBAL, replicas=0),
        placement=Placement(() if is_everywhere else (constraint,)),
    )
    labels = {
        "acme-url": acme.url,
        "acme-authority": acme.authority,
        "acme-email": acme.email,
        "acme-eab-key-id": acme.eab_key_id,
        _ACCESS_LOG_LABEL: "true" if has_access_log else "",
        "trusted-proxies": " ".join(options.trusted_proxies),
        "proxy-protocol": " ".join(options.proxy_protocol_from),
        "keep-headers": " ".join(options.kept_headers),
    }
    nonempty_labels = string_map({name: text for name, text in labels.items() if text})
    eab = SecretSpec(EAB_SECRET, f"{PROXY.project}_{EAB_SECRET}", content=acme.eab_key.encode())
    secrets = (eab,) if acme.eab_key else ()
    return ProjectSpec(PROXY.project, (service,), secrets=secrets, labels=nonempty_labels)


def acme_of(project: ProjectSpec) -> Acme:
    """Return the CA that the proxies' project names."""
    labels = dict(project.labels)
    return Acme(
        labels.get("acme-url", ACME_URL),
        labels.get("acme-authority", ""),
        labels.get("acme-email", ""),
        labels.get("acme-eab-key-id", ""),
    )


def proxy_options_of(project: ProjectSpec) -> ProxyOptions:
    """Return the options that the proxies' project names."""
    labels = dict(project.labels)
    return ProxyOptions(
        tuple(labels.get("trusted-proxies", "").split()),
        tuple(labels.get("proxy-protocol", "").split()),
        tuple(labels.get("keep-headers", "").split()),
    )


def logs_requests(project: ProjectSpec) -> bool:
    """Return whether the proxies log each request."""
    return _ACCESS_LOG_LABEL in dict(project.labels)


def with_ports_of_proxy(key: ServiceKey, spec: ServiceSpec) -> ServiceSpec:
    """Add the proxy's ports to its service spec; it listens in the host network."""
    return replace(spec, ports=PROXY_PORTS) if key == PROXY else spec
