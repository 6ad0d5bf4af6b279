"""Every supported Compose key has a test of its effect."""

from __future__ import annotations

from typing import Final

from dray.compose.schema.support import KEY_SUPPORT_TABLE
from dray.compose.schema.value_types import SupportStatus
from tests.unit.dray.compose.key_support import daemon_samples as daemons
from tests.unit.dray.compose.key_support import loader_samples as loader
from tests.unit.dray.compose.key_support import runtime_samples as runtime

_SERVICE: Final = "services.*."
_BUILD: Final = "services.*.build."  # tests/unit/cli/compose/test_build_command.py covers these
_STEP_MOUNTS: Final = "services.*.pre_start[].volumes"  # converted as the service's are
# Keys of placement, of the reconciler and of the store, which have no row in those tables.
_OTHER_SERVICE_KEYS: Final = (
    "build deploy deploy.labels deploy.mode deploy.placement deploy.placement.constraints"
    " deploy.placement.max_replicas_per_node deploy.placement.preferences"
    " deploy.placement.preferences[].spread deploy.replicas deploy.resources"
    " deploy.resources.reservations deploy.resources.reservations.cpus"
    " deploy.resources.reservations.memory mem_reservation platform ports[].app_protocol scale"
    " x-dray.disk x-dray.policy x-dray.tolerations x-dray.tolerations[].effect"
    " x-dray.tolerations[].key x-dray.tolerations[].value"
)
_OTHER_KEYS: Final = (
    "configs.*.labels networks.*.labels secrets.*.labels x-dray.labels x-dray.policy"
)


def test_every_supported_key_is_tested() -> None:
    """A new key fails here until one of the `test_effects` tables has it."""
    supported = {
        row.path
        for row in KEY_SUPPORT_TABLE
        if row.status is SupportStatus.SUPPORTED and not row.path.startswith((_BUILD, _STEP_MOUNTS))
    }
    service_keys = [*runtime.TOLD, *runtime.PULLED, *runtime.NESTED, *daemons.SERVICE]
    tested = {f"{_SERVICE}{key}" for key in [*service_keys, *_OTHER_SERVICE_KEYS.split()]}
    tested |= {*loader.EFFECTS, *loader.UNSAYABLE, *daemons.TOP, *_OTHER_KEYS.split()}
    assert supported == tested
