"""Lists the functions that decide to delete, overwrite, truncate, promote, stop or admit."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

WHOLE_MODULE: Final = ""
VOLUMES: Final = "scheduler/features/volumes"


@dataclass(frozen=True, slots=True)
class Area:
    """Code to mutate, and the tests that may notice it.

    Attributes:
        functions: For each module, the names of its functions and methods, separated by spaces.
        tests: Patterns below `tests/`. The tests must run the code in their own process, and need
            neither root nor a server.
    """

    functions: dict[str, str]
    tests: tuple[str, ...]


AREAS: Final = {
    "pool": Area(
        {
            "node/volumes/pool/image.py": "shrink",
            "node/volumes/pool/sizing.py": "_choose_size plan_shrinking shrink",
            "node/volumes/pool/reclaim.py": "choose_snapshot _is_superseded drop_next _list_own",
            "node/volumes/pool/replacement.py": "recover finish _commit plan_keeping",
            "node/volumes/pool/conversion.py": (
                "recover _finish_move_in _finish_move_out _undo_move_out _check_empty _check_unused"
            ),
            "node/volumes/pool/snapshots.py": "_check_received",
            "node/volumes/pool/store.py": "_clone _is_cloned _demote _find_volume",
        },
        ("unit/node/pool", "unit/node/test_*pool*.py", "unit/node/test_snapshot_reclaim.py"),
    ),
    "replication": Area(
        {
            f"{VOLUMES}/core/promotion.py": (
                "explain_blocked_failover is_copy_lost is_failover_due choose_takeover"
                " _can_hand_on _find_loss_max_s explain_excess_loss promote_volumes"
            ),
            f"{VOLUMES}/core/snapshots.py": (
                "find_replica _is_origin find_only_remnant plan_replication_round plan_cleanup"
                " _is_abandoned_clone _retire"
            ),
            f"{VOLUMES}/core/grants.py": WHOLE_MODULE,
            f"{VOLUMES}/steps/replicas.py": "take_over _promote _choose _stop_writers",
        },
        ("unit/scheduler/features/volumes/test_*.py",),
    ),
    "leases": Area(
        {
            "node/fence/core.py": WHOLE_MODULE,
            "node/guard/process.py": "find_due_signals signal_container",
            "node/guard/writers.py": WHOLE_MODULE,
            f"{VOLUMES}/core/leases.py": (
                "with_acquired assume_revoked measure_stopped_s has_expired"
            ),
            "scheduler/nodes/core/singleton_leases.py": WHOLE_MODULE,
        },
        (
            "unit/node/fence",
            "unit/node/agent/test_singletons.py",
            "unit/scheduler/features/volumes/test_*lease*.py",
            "unit/scheduler/features/volumes/test_failover_delay_and_loss.py",
            "unit/scheduler/features/volumes/test_replica_placement_and_promotion.py",
            "unit/scheduler/nodes/test_*lease*.py",
        ),
    ),
    "operations": Area(
        {
            f"{VOLUMES}/core/operations.py": (
                "begin _may_interrupt check_editable choose_next_step _choose_revert_step"
                " _choose_changing_step"
            ),
            f"{VOLUMES}/core/recovery.py": "_abandon_lost_copy _choose_copy",
            f"{VOLUMES}/core/backups/catalog.py": "find_expired _find_verified _list_surplus",
            f"{VOLUMES}/handlers/storage.py": "remove_storage _update_pins_for_removal",
            f"{VOLUMES}/steps/transfers.py": (
                "check_target remove_source _remove_duplicate _confirm_unused compare_copies"
            ),
        },
        ("unit/scheduler/features/volumes", "contract/reconcile/test_stale_volume_copies.py"),
    ),
    "directories": Area(
        {
            "node/volumes/local/core.py": (
                "select_overwritable _plan_removals _plan_missing _plan_existing"
            ),
            "node/volumes/local/merge.py": "_allow_overwriting _save _remove _check_untouched",
            "node/volumes/local/server_files.py": "read_state follow",
        },
        ("unit/node/runtime/test_*director*.py", "unit/node/runtime/test_server_files.py"),
    ),
    "stop-gate": Area(
        {
            "scheduler/planning/round/stop_gate.py": WHOLE_MODULE,
            "scheduler/planning/reconcile/kept_tasks.py": "_can_resume _has_volumes _resume",
            "node/agent/core/stop_gate.py": (
                "decide_stop may_have_lost_successor decide_unhealthy_stop"
            ),
        },
        (
            "unit/scheduler/planning/round",
            "unit/node/agent/test_*stop*.py",
            "unit/node/agent/test_unhealthy_replica_restarts.py",
        ),
    ),
    "shutdown": Area(
        {"node/agent/shutdown.py": WHOLE_MODULE, "node/daemon/shutdown.py": WHOLE_MODULE},
        ("unit/node/**/test_*shutdown*.py", "unit/node/agent/test_agent.py"),
    ),
    "access": Area(
        {
            "scheduler/access/core/permissions.py": (
                "authorize _authorize_project may_change may_see has_lost_rights"
            ),
            "scheduler/access/core/web_sessions.py": "is_valid authenticate_web_session",
            "scheduler/access/core/deploy_keys.py": (
                "list_valid_keys require_valid_key authenticate_session _has_user"
            ),
            "scheduler/access/callers.py": (
                "authenticate check_caller_is_node check_node_is_registered authenticate_request"
                " _caller_for_task _is_renewed _verify_certificate"
            ),
            "scheduler/nodes/core/admission.py": "check_cluster_id check_hello find_or_register",
        },
        (
            "unit/scheduler/access",
            "unit/scheduler/nodes/test_*admission*.py",
        ),
    ),
}
