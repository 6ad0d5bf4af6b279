"""A project uses another one's names and ports only with rights to it, or with its consent."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.cluster.ingress import Acme, proxy_project
from dray.errors import AlreadyExists, InvalidRequest, PermissionDenied, ResourceExhausted
from dray.model import (
    IngressScheme,
    NetworkSpec,
    PublishedPort,
    PublishMode,
    SecretSpec,
    VolumeSpec,
)
from dray.scheduler.commands.core import projects
from dray.scheduler.commands.core.releases import revert_project
from dray.scheduler.features.volumes.core.moves import move_volume
from dray.scheduler.state.core.ingress.routes import required_certificates, select_served_keys
from dray.scheduler.store.core.records import IngressKey, VolumePin
from dray.scheduler.store.core.snapshot import VolumeKey
from tests.support.builders import node_id
from tests.unit.scheduler.commands.cluster import (
    HOST,
    SECTIONS,
    Cluster,
    build_project,
    call_as,
    route,
)

SHOP = ("sho*",)
HTTP = IngressScheme.HTTP
every_kind = pytest.mark.parametrize("kind", SECTIONS)
both_roles = pytest.mark.parametrize("user", ["deployer", "tenant"])


@pytest.fixture
def cluster():
    """An empty cluster."""
    return Cluster()


@every_kind
@both_roles
@pytest.mark.parametrize("external", [True, False])
def test_another_projects_resource_needs_rights_to_it_or_shared_with(cluster, kind, user, external):
    """With and without `external`; a tenant does not learn the owner."""
    wanted = kind("x", "ledger", external)
    cluster.up("root", "bank", kind("data", "ledger", shared_with=("blog",)))
    assert ("bank" in cluster.refuse(user, "shop", wanted)) is (user == "deployer")
    assert cluster.draft("both", build_project("shop", wanted)).operations
    cluster.up("banker", "bank", kind("data", "ledger", shared_with=SHOP))
    cluster.up(user, "shop", wanted)
    assert cluster.list_owners("shop") == ["bank"]


def test_the_shared_with_label_shares_a_secret_with_listed_projects(cluster):
    """`docker secret create` cannot send `x-dray`."""
    cluster.up("root", "no-stack", SecretSpec("pw", "pw", labels=(("dray.shared_with", "a,shop"),)))
    cluster.up("tenant", "shop", SecretSpec("pw", "pw", external=True))
    cluster.refuse("tenant", "blog", SecretSpec("pw", "pw", external=True))


@every_kind
def test_a_borrowing_project_can_neither_reshare_nor_inherit_a_resource(cluster, kind):
    """The owner stays the owner while it is removed."""
    cluster.up("root", "bank", kind("data", "ledger", shared_with=SHOP))
    guest = kind("x", "ledger", shared_with=("*",))
    cluster.up("tenant", "shop", guest)
    cluster.refuse("tenant", "blog", kind("x", "ledger", external=True))
    cluster.down("bank")
    cluster.up("tenant", "shop", guest)
    cluster.refuse("tenant", "blog", kind("x", "ledger", external=True))
    cluster.up("banker", "bank", kind("data", "ledger"))
    cluster.refuse("tenant", "shop", guest)


@every_kind
@both_roles
@pytest.mark.parametrize("name", ["bank_data", "shop_eu_data"])
def test_a_name_with_the_prefix_of_another_users_project_is_refused(cluster, kind, user, name):
    """Another user's projects reserve their prefixes."""
    assert name in cluster.refuse(user, "shop", kind("eu_data", name))


@pytest.mark.parametrize("external", [True, False])
def test_an_admin_needs_shared_with_for_a_network_name_already_taken(cluster, external):
    """Nothing reserved the name when the deployer took it."""
    cluster.up("deployer", "shop", NetworkSpec("x", "crm_default", external))
    network = NetworkSpec("default", "crm_default")
    assert "project shop" in cluster.refuse("root", "crm", network, error=AlreadyExists)
    cluster.up("root", "crm", replace(network, shared_with=SHOP))


def test_colliding_default_volume_names_are_refused_but_explicit_ones_shared(cluster):
    """`my` and `my_app` would share data; what is named on purpose is shared."""
    cluster.up("", "my", VolumeSpec("app_data", "my_app_data"))
    text = cluster.refuse("", "my_app", VolumeSpec("data", "my_app_data"), error=AlreadyExists)
    assert "which project my has already" in text
    cluster.up("", "my_app", NetworkSpec("data", "my_app_data"))
    cluster.up("", "my_app", VolumeSpec("data", "my_app_data", external=True))
    cluster.up("", "my_app", VolumeSpec("x", "my_app_data"))


@both_roles
def test_a_removed_projects_volume_stays_reserved_for_it(cluster, user):
    """It comes back with the project."""
    pins = {VolumeKey("bank", "ledger"): VolumePin("bank", "ledger", node_id(1))}
    cluster.snapshot = replace(cluster.snapshot, volume_pins=pins)
    cluster.refuse(user, "shop", VolumeSpec("x", "ledger"))
    cluster.up("banker", "bank", VolumeSpec("x", "ledger"))


@pytest.mark.parametrize("kind", [NetworkSpec, VolumeSpec])
@pytest.mark.parametrize("external", [True, False])
def test_a_tenant_cannot_use_a_network_or_volume_name_that_no_project_owns(cluster, kind, external):
    """It may exist on a node. The error is the same as for another project's."""
    wanted = kind("x", "pgdata", external)
    text = cluster.refuse("tenant", "shop", wanted)
    assert cluster.draft("deployer", build_project("shop", wanted)).operations
    cluster.up("root", "bank", kind("x", "pgdata"))
    assert cluster.refuse("tenant", "shop", wanted) == text


@both_roles
@pytest.mark.parametrize(
    "name",
    ['{{"bank_data"}}', "ba{{.Service.Labels.x}}", "bank_db-2", "shop_{{.Service.Labels.x}}"],
)
def test_a_templated_volume_name_does_not_bypass_ownership(cluster, user, name):
    """Neither in the guest's name nor in the owner's."""
    per_replica = VolumeSpec("db", "bank_db-{{.Task.Slot}}")
    cluster.up("banker", "bank", VolumeSpec("data", "bank_data"), per_replica)
    cluster.up("banker", "shop_eu", VolumeSpec("data", "shop_eu_data"))
    cluster.refuse(user, "shop", VolumeSpec("x", name))
    cluster.up("tenant", "blog", VolumeSpec("x", "{{.Service.Name}}-{{.Task.Slot}}"))


def test_only_the_owning_project_can_move_a_shared_volume(cluster):
    """Consent is to mount it."""
    cluster.up("banker", "bank", VolumeSpec("data", "bank_data", shared_with=SHOP))
    cluster.up("tenant", "shop", VolumeSpec("x", "bank_data"))
    with pytest.raises(PermissionDenied):
        move_volume(cluster.snapshot, "shop", "bank_data", "n1", call_as("tenant"))
    assert move_volume(cluster.snapshot, "bank", "bank_data", "n1", call_as("banker")).operations


BORROWED = pytest.mark.parametrize(
    ("owned", "wanted"),
    [
        (NetworkSpec("net", "bank_net"), NetworkSpec("x", "bank_net", external=True)),
        (NetworkSpec("net", "bank_net"), NetworkSpec("x", "bank_net")),
        (route(), route("/shop")),
    ],
)


@BORROWED
@pytest.mark.parametrize("is_old_record", [True, False])
def test_revoking_shared_with_refuses_only_the_next_full_apply(
    cluster, owned, wanted, is_old_record
):
    """Also for projects that an earlier release has stored."""
    cluster.up("banker", "bank", replace(owned, shared_with=SHOP))
    cluster.up("tenant", "shop", wanted)
    cluster.up("tenant", "shop", wanted, image="web:2")
    if is_old_record:
        records = {key: replace(old, borrowed=()) for key, old in cluster.snapshot.projects.items()}
        cluster.snapshot = replace(cluster.snapshot, projects=records)
    cluster.up("banker", "bank", owned)
    cluster.refuse("tenant", "shop", wanted)
    snapshot, call = cluster.snapshot, call_as("tenant")
    assert projects.scale_services(snapshot, "shop", {"web": 2}, call).operations
    assert projects.restart_services(snapshot, "shop", (), call).operations
    assert projects.revert_service(snapshot, "shop", "web", 1, call).operations
    assert revert_project(snapshot, "shop", call).operations
    assert cluster.draft("tenant", build_project("shop", wanted), is_partial=True).operations


@BORROWED
def test_revert_and_partial_apply_cannot_regain_foreign_resources(cluster, owned, wanted):
    """Neither by a revert nor by a partial apply, which the Docker API uses."""
    cluster.up("banker", "bank", owned)
    cluster.up("root", "shop", wanted)
    cluster.up("tenant", "shop")
    with pytest.raises(PermissionDenied):
        projects.revert_service(cluster.snapshot, "shop", "web", 1, call_as("tenant"))
    with pytest.raises(PermissionDenied):
        revert_project(cluster.snapshot, "shop", call_as("tenant"))
    with pytest.raises(PermissionDenied):
        cluster.draft("tenant", build_project("shop", wanted), is_partial=True)


@both_roles
@pytest.mark.parametrize(
    ("owned", "wanted"),
    [
        (route(), route("/login")),
        (route(), route("/login", scheme=HTTP)),
        (route("/login"), route("/LOGIN/x")),
        (route("/login"), route()),
        (route(), route(host="*.example.test")),
        (route(host="*.example.test"), route()),
        (route("/login"), route(host="shop.test", redirect_from=(HOST,))),
        (route(), route(host="shop.test", redirect_from=("*.example.test",))),
        (route(host="example.test", redirect_from=(HOST,)), route("/login")),
    ],
)
def test_a_route_overlapping_another_projects_host_name_is_refused(cluster, user, owned, wanted):
    """Names that do not overlap with it stay free."""
    cluster.up("banker", "bank", owned)
    assert ("bank" in cluster.refuse(user, "shop", wanted)) is (user == "deployer")
    cluster.up(user, "shop", route(host=f"a.{HOST}"))


@pytest.mark.parametrize(
    "wanted",
    [
        *(
            route(host=host)
            for host in (HOST.upper(), f"{HOST}.", f"{HOST}:443", f"{HOST}\n", "sécure.test")
        ),
        *(route(host=host) for host in ("", "*", "*.*.test", "a.*.test", "{http.request.host}")),
        *(route(path) for path in ("/*", "//login", "/{env.HOME}")),
        route(redirect_from=("{http.request.host}",)),
        route(headers=(("X-A", "{file./run/dray/ingress/caddy.json}"),)),
        route(headers=(("{env.HOME}", "a"),)),
        route(users=(("ann", "{env.HOME}"),)),
        route(shared_with=("Shop!",)),
        VolumeSpec("x", "shop_x", shared_with=("a",) * 65),
        VolumeSpec("x", "shop_x", external=True, shared_with=SHOP),
    ],
)
def test_routes_with_unnormalized_or_placeholder_hosts_or_paths_are_invalid(cluster, wanted):
    """The API checks what the loader would have refused or normalized."""
    assert cluster.refuse("root", "shop", wanted, error=InvalidRequest)


@pytest.mark.parametrize(
    "wanted",
    [
        *(
            route(path)
            for path in ("/x", "/APPS/ADMIN/y", "/apps/Admin/x", "/apps/%61dmin/x", "/apps/../x")
        ),
        route("/apps/crm/x"),
        route("/apps/deep", scheme=HTTP),
        route("/apps/shop", certificate="pem"),
        route(host="shop.test", redirect_from=("*.example.test",)),
    ],
)
def test_shared_with_covers_only_the_paths_below_its_route(cluster, wanted):
    """Not the owner's other routes, another guest's, or the certificate."""
    private = (route(), route("/apps/admin"), route("/apps/deep/admin"))
    cluster.up("banker", "bank", *private, route("/apps", shared_with=SHOP))
    cluster.up("root", "crm", route("/apps/crm"))
    cluster.refuse("tenant", "shop", wanted, SecretSpec("pem", "shop_pem"))
    cluster.up("tenant", "shop", route("/apps/shop"))


def test_too_many_new_routes_on_a_shared_host_are_refused(cluster):
    """Only new routes on a shared host count."""
    owned = [route(f"/a{number}", shared_with=SHOP) for number in range(250)]
    cluster.up("banker", "bank", *owned)
    wanted = [route(f"/b{number}") for number in range(250)]
    assert "fewer" in cluster.refuse("tenant", "shop", *wanted, error=ResourceExhausted)
    cluster.up("tenant", "shop", *wanted[:2])
    cluster.up("banker", "bank", *owned)


def test_a_shared_wildcard_host_lets_another_project_route_a_name_under_it(cluster):
    """Its owner and the guest both deploy again."""
    for _ in range(2):
        cluster.up("banker", "bank", route(host="*.example.test", shared_with=("*",)))
        cluster.up("tenant", "shop", route())
    assert (cluster.list_owners("bank"), cluster.list_owners("shop")) == ([], ["bank"])


def test_a_wildcard_owner_cannot_redirect_from_another_projects_earlier_host(cluster):
    """Its later routes are checked too."""
    wildcard = route("/a", host="*.example.test", shared_with=("bank",))
    cluster.up("banker", "bank", route())
    cluster.up("root", "shop", wildcard)
    cluster.up("tenant", "shop", wildcard)
    cluster.refuse("tenant", "shop", route(host="shop.test", redirect_from=("*.example.test",)))


def test_a_wildcard_owner_cannot_route_a_host_that_an_admin_deployed_later(cluster):
    """An admin needs no consent, and may not know of the wildcard."""
    cluster.up("tenant", "shop", route(host="*.example.test"))
    cluster.up("root", "bank", route())
    assert "would take" in cluster.refuse("tenant", "shop", route("/login"))


def test_a_borrowing_project_adds_no_route_while_the_owner_is_removed(cluster):
    """An admin's apply hands the name over."""
    cluster.up("banker", "bank", route("/apps", shared_with=SHOP))
    cluster.up("tenant", "shop", route("/apps/shop"))
    cluster.down("bank")
    cluster.up("tenant", "shop", route("/apps/shop"))
    cluster.refuse("tenant", "shop", route("/login"))
    cluster.up("root", "shop", route("/apps/shop"))
    cluster.up("tenant", "shop", route("/login"))


def test_a_host_gets_only_its_owners_certificate(cluster):
    """Neither a guest's, nor that of an earlier owner until the next one is issued."""
    proxy = proxy_project("caddy", Acme(), is_everywhere=True)
    cluster.snapshot = cluster.draft("root", proxy).snapshot_after
    for name, path in (("bank", ""), ("shop", "/shop")):
        cluster.up("root", name, route(path, certificate="pem"), SecretSpec("pem", f"{name}_pem"))
    issuer = required_certificates(cluster.snapshot)[HOST].issuer
    assert issuer == "secret bank/pem"
    key = IngressKey(HOST, b"chain", issuer=issuer)
    cluster.snapshot = replace(cluster.snapshot, ingress_keys={HOST: key})
    assert list(select_served_keys(cluster.snapshot)) == [key]
    cluster.down("bank")
    assert list(select_served_keys(cluster.snapshot)) == []


def test_a_route_above_another_projects_path_needs_shared_with_even_for_admins(cluster):
    """A path that was claimed early would get the site's logins."""
    cluster.up("tenant", "shop", route("/login", shared_with=("*",)))
    for user in ("root", "banker"):
        cluster.refuse(user, "bank", route(), error=AlreadyExists)
    cluster.up("banker", "bank", route(shared_with=SHOP))


@pytest.mark.parametrize(
    "wanted",
    [
        *(PublishedPort(80, number, mode=PublishMode.HOST) for number in (443, 5432)),
        PublishedPort(80, 8079, 8081, mode=PublishMode.HOST),
        PublishedPort(80, 8080, host_ip="127.0.0.3"),
        PublishedPort(80, 7400),
    ],
)
def test_a_tenant_cannot_publish_a_port_used_by_another_project_or_the_proxy(cluster, wanted):
    """On any node and address."""
    proxy = proxy_project("caddy", Acme(), is_everywhere=False)
    cluster.snapshot = cluster.draft("root", proxy).snapshot_after
    on_host = PublishedPort(5432, 5432, mode=PublishMode.HOST)
    cluster.up("root", "bank", on_host, PublishedPort(80, 8080, host_ip="127.0.0.2"))
    assert "belongs to the cluster" in cluster.refuse("tenant", "shop", wanted)
    cluster.up("tenant", "shop", PublishedPort(80, 8081))


@pytest.mark.parametrize(
    "wanted", [VolumeSpec("x", "ledger"), route(), PublishedPort(80, 81, mode=PublishMode.HOST)]
)
def test_concurrent_claims_of_one_volume_host_or_port_have_conflicting_transactions(
    cluster, wanted
):
    """Each transaction writes a key that the other one compares."""
    drafts = [cluster.draft("root", build_project(name, wanted)) for name in ("bank", "shop")]
    for first, second in (drafts, drafts[::-1]):
        assert {put.key for put in first.operations} & {item.key for item in second.compares}
