"""The tenant policy on models that a program sends, and on changes of deployed projects."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray import model
from dray.access.allowances import check_allowances, is_allowed
from dray.convert.errors import error_to_proto
from dray.errors import InvalidRequest, PermissionDenied
from dray.model import Confinement, Mount, MountKind, ProjectSpec, Security, ServiceKey, VolumeSpec
from dray.scheduler.access.core.permissions import has_lost_rights, may_change
from dray.scheduler.access.core.policy.enforcement import TenantPolicy, refuse_unmet_needs
from dray.scheduler.access.core.policy.fields import Need, find_needs
from dray.scheduler.commands.core import projects
from dray.scheduler.commands.core.runs import run_service
from dray.scheduler.store.core.records import ProjectRecord, VolumePin
from dray.scheduler.store.core.snapshot import VolumeKey
from dray.views import RunOptions
from tests.support.builders import a_service, node_id
from tests.unit.scheduler.access.builders import (
    ANN,
    BY_ANN,
    BY_ROOT,
    EMPTY,
    PRIVILEGED,
    apply,
    build_bind,
    build_service,
)

NEVER = "never"


def allow(snapshot, *items):
    """Return the store with these allowances of the tenant."""
    return replace(snapshot, users={**snapshot.users, "ann": replace(ANN, allowed=items)})


@pytest.mark.parametrize(
    ("part", "expected"),
    [
        (Security(cap_add=("chown", "CAP_SETUID"), security_opt=("no-new-privileges:true",)), None),
        (Security(cap_add=("cap_net_raw",)), "cap_add=NET_RAW"),
        (Security(cap_add=("all",)), "cap_add=ALL"),
        (Security(security_opt=("seccomp:unconfined",)), "security_opt=seccomp:unconfined"),
        (Security(pid_mode="container:db"), "pid=container:db"),
        (Security(sysctls=(("kernel.shmmax", "1"),)), "sysctl=kernel.shmmax"),
        (Security(use_api_socket=True), NEVER),
        (build_bind("/srv/", read_only=True), "host_path=/srv:ro"),
        (build_bind("/srv", read_only=True, bind=model.BindOptions(selinux="Z")), "host_path=/srv"),
        (build_bind("/srv:ro"), NEVER),
        (build_bind("/run"), "host_path=/run"),
        (build_bind("/var/run/docker.sock"), "docker_socket=cluster"),
        (build_bind("/srv/{{.Service.Labels.path}}"), NEVER),
        (build_service(labels=(("dray.task-volumes", "true"),)), NEVER),
        (build_service(labels=(("com.docker.stack.namespace", "bank"),)), NEVER),
        (build_service(labels=(("com.docker.stack.namespace", "shop"),)), None),
        (VolumeSpec("a", "/srv"), NEVER),
        (VolumeSpec("a", "{{.Service.Labels.path}}"), NEVER),
        (VolumeSpec("a", "shop_a-{{.Task.Slot}}"), None),
        (model.VolumeOptions(subpath="a/../.."), NEVER),
        (model.TmpfsOptions(options=("size=1m,rbind",)), "mount_option=size=1m,rbind"),
        (model.FileMount("a", "/a", mode=0o4755), NEVER),
        (model.Logging("syslog"), "log_driver=syslog"),
        (model.NetworkSpec("a", "shop_a", driver="macvlan"), "network_driver=macvlan"),
        (model.ResourceLimits(oom_score_adj=-1), "oom_score_adj=-1"),
        (model.ResourceLimits(cpu_shares=2048), "cpu_shares=2048"),
        (model.Ulimit("rtprio", 9, 9), "ulimit=rtprio"),
        (model.PublishedPort(80, 22), "port=22"),
        (model.PublishedPort(80, 7000, 8000), "port=7000-8000"),
        (model.PublishedPort(80, 8080, takes_over=True), "port_takeover"),
        (model.Toleration(""), "toleration="),
        (model.IngressRoute("a.test", 80, headers=(("A", "{file./a}"),)), NEVER),
        (model.IngressRoute("a.test", 80, headers=(("A", '{"a": "{http.request.host}"}'),)), None),
    ],
)
def test_each_unsafe_value_needs_an_allowance_or_is_forbidden(part, expected):
    """Including those that the Compose loader would refuse or normalize."""
    needs = find_needs(part, "shop", "part")
    assert {need.text if need.is_allowable else NEVER for need in needs} == {expected} - {None}


@pytest.mark.parametrize(
    ("allowance", "covered", "other"),
    [
        ("cap_add=cap_net_admin", "cap_add=NET_ADMIN", "cap_add=ALL"),
        ("host_path=/srv/", "host_path=/srv:ro", "host_path=/srv/link"),
        ("host_path=/srv:ro", "host_path=/srv:ro", "host_path=/srv"),
        ("port=80-89", "port=81-82", "port=89-90"),
        ("image=docker.io/acme/*", "image=acme/web", "image=acme.test/web"),
        ("sysctl=*", "sysctl=a", "privileged"),
    ],
)
def test_an_allowance_matches_its_own_value_but_not_a_broader_or_different_one(
    allowance, covered, other
):
    """Spellings are normalized."""
    check_allowances(replace(ANN, allowed=(allowance,)))
    assert is_allowed(covered, [allowance])
    assert not is_allowed(other, [allowance])


@pytest.mark.parametrize(
    "item", ["", "capadd=A", "cap_add", "privileged=false", "port=a", "host_path=a", "image=a:1"]
)
def test_a_malformed_allowance_is_refused(item):
    """It would never match."""
    with pytest.raises(InvalidRequest, match="cannot allow"):
        check_allowances(replace(ANN, allowed=(item,)))


@pytest.mark.parametrize("count", [25, 1000])
def test_a_long_refusal_fits_the_grpc_error_detail_without_truncation(count):
    """Half a command would allow another path."""
    needs = [Need(f"services.s{n}.volumes", f"host_path=/srv/{n}") for n in range(count)]
    with pytest.raises(PermissionDenied) as refusal:
        refuse_unmet_needs(ANN, needs, "use")
    detail = error_to_proto(refusal.value)
    assert (detail.message, detail.hint) == (refusal.value.message, refusal.value.hint)
    assert detail.message.endswith("/srv/24" if count == 25 else " more")


def test_a_tenant_with_a_wildcard_pattern_cannot_change_reserved_projects():
    """Their services belong to the cluster or to everybody."""
    names = ("dray-ingress", "no-stack", "node", "shop")
    assert [name for name in names if may_change(replace(ANN, projects=("*",)), name)] == ["shop"]


def test_an_apply_by_a_removed_user_is_refused():
    """A user can be removed between the authorization of a call and its commit."""
    with pytest.raises(PermissionDenied, match="removed"):
        apply(EMPTY, replace(BY_ANN, user="gone"), build_service(security=PRIVILEGED))


def test_a_tenant_cannot_change_an_admins_privileged_service():
    """The rest of the project stays the tenant's."""
    agent = build_service(
        "agent", security=PRIVILEGED, configs=(model.FileMount("run", "/run.sh"),)
    )
    configs = (model.ConfigSpec("run", "shop_run"),)
    old, new = (
        (model.ContentRef(model.ContentKind.CONFIG, "run", digest=digest * 32),)
        for digest in (b"1", b"2")
    )
    store = apply(apply(EMPTY, BY_ROOT, agent, configs=configs, contents=old), BY_ANN, a_service())
    for change in (
        lambda: apply(store, BY_ANN, a_service("agent")),
        lambda: apply(store, BY_ANN, configs=configs, contents=new),
        lambda: apply(store, BY_ANN, build_service(security=Security(pid_mode="service:agent"))),
        lambda: projects.scale_services(store, "shop", {"agent": 0}, BY_ANN),
        lambda: projects.restart_services(store, "shop", ["agent"], BY_ANN),
        lambda: projects.remove_project(store, "shop", BY_ANN, remove_volumes=False),
        lambda: run_service(store, "shop", "agent", RunOptions(("sh",)), BY_ANN),
    ):
        with pytest.raises(PermissionDenied, match=r"services\.agent\.privileged"):
            change()


def test_a_tenant_cannot_use_an_admins_host_volume():
    """Also if the tenant declares it again without its options."""
    volume = VolumeSpec("data", "shop_data", driver_opts=(("device", "/srv"), ("o", "bind")))
    store = apply(EMPTY, BY_ROOT, a_service(), volumes=(volume,))
    for entry in (volume, VolumeSpec("other", "shop_data")):
        service = build_service(mounts=(Mount(MountKind.VOLUME, entry.key, "/a"),))
        with pytest.raises(PermissionDenied, match="volume_option=device=/srv"):
            apply(store, BY_ANN, service, volumes=(entry,))
    with pytest.raises(PermissionDenied):
        TenantPolicy(store, ANN, "shop").check_volume("shop_data")


def test_a_directory_that_an_admin_deployed_in_place_needs_its_host_path():
    """Its volume has no options that show it."""
    volume = VolumeSpec("data", "shop_data")
    store = apply(EMPTY, BY_ROOT, a_service("db"), volumes=(volume,))
    pin = VolumePin("shop", volume.name, node_id(1), host_path="/srv/shop")
    store = replace(store, volume_pins={VolumeKey("shop", volume.name): pin})
    web = build_service(mounts=(Mount(MountKind.VOLUME, "data", "/data"),))
    with pytest.raises(PermissionDenied, match="host_path=/srv/shop"):
        apply(store, BY_ANN, web, volumes=(volume,))
    with pytest.raises(PermissionDenied):
        TenantPolicy(store, ANN, "shop").check_volume(volume.name)
    TenantPolicy(store, replace(ANN, allowed=("host_path=/srv/shop",)), "shop").check_volume(
        volume.name
    )


def test_after_losing_an_allowance_a_service_can_only_stay_shrink_or_comply():
    """Its open streams end."""
    web = build_service(security=PRIVILEGED)
    store = allow(apply(allow(EMPTY, "privileged"), BY_ANN, web))
    assert has_lost_rights(replace(ANN, allowed=("privileged",)), ANN)
    assert apply(store, BY_ANN, web, a_service("db")).services.items() > store.services.items()
    assert projects.scale_services(store, "shop", {"web": 0}, BY_ANN).operations
    assert projects.remove_project(store, "shop", BY_ANN, remove_volumes=False).operations
    with pytest.raises(PermissionDenied):
        projects.scale_services(store, "shop", {"web": 2}, BY_ANN)
    compliant = apply(store, BY_ANN, a_service())
    with pytest.raises(PermissionDenied):
        projects.revert_service(compliant, "shop", "web", 1, BY_ANN)


@pytest.mark.parametrize(
    "extension",
    [
        {"autoscale": model.Autoscale(1, 2, queue=model.QueueTarget("id", 1.0))},
        {"member_set": model.SetOptions(primary_command=("id",))},
    ],
)
def test_a_tenant_cannot_add_a_queue_or_primary_command_while_privileged_tasks_run(extension):
    """They serve until the rollout ends, which the tenant can prevent."""
    store = allow(apply(allow(EMPTY, "privileged"), BY_ANN, build_service(security=PRIVILEGED)))
    web = a_service(dray=model.ServiceExtensions(**extension))
    with pytest.raises(PermissionDenied, match="privileged"):
        apply(store, replace(BY_ANN, revisions_in_use=lambda _: {1}), web)


@pytest.mark.parametrize("alias", ["db.bank", "bank_db", "api.example.com"])
def test_a_tenants_qualified_alias_is_refused_on_a_shared_network(alias):
    """On its own network they concern only the tenant."""
    edge, web = (model.NetworkSpec("edge", "shop_edge"),), a_service()
    web = replace(
        web, task=replace(web.task, networks=(model.NetworkAttachment("edge", (alias,)),))
    )
    store = apply(EMPTY, BY_ANN, web, networks=edge)
    bank = ProjectRecord(ProjectSpec("bank", networks=edge))
    shared = replace(store, projects={**store.projects, "bank": bank})
    with pytest.raises(PermissionDenied, match=f"alias={alias}"):
        TenantPolicy(shared, ANN, "shop").check_service(web, "run")


def test_an_image_chosen_by_a_tenant_stays_confined_after_admin_changes():
    """Restarts, reverts and runs by others do not change that."""

    def get_confinement(store, name="web"):
        return store.services[ServiceKey("shop", name)].spec_entry.confinement

    confined = Confinement(is_by_tenant=True, has_project_image=True)
    store = apply(EMPTY, BY_ANN, a_service())
    store = projects.restart_services(store, "shop", [], BY_ROOT).snapshot_after
    assert get_confinement(store) == confined
    run = run_service(store, "shop", "web", RunOptions(), BY_ROOT).snapshot_after
    assert get_confinement(run, "web-run-1") == confined
    store = apply(store, BY_ROOT, a_service(image="private:1"))
    assert get_confinement(store) == Confinement()
    scaled = projects.scale_services(store, "shop", {"web": 2}, BY_ANN).snapshot_after
    assert not get_confinement(scaled).has_project_image
    reverted = projects.revert_service(store, "shop", "web", 1, BY_ROOT).snapshot_after
    assert get_confinement(reverted) == confined
    allowed = apply(allow(EMPTY, "image=web"), BY_ANN, a_service())
    assert not get_confinement(allowed).has_project_image
