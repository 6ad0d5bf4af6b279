"""The known differences between Swarm and dray. Each must occur, and be in the manual."""

from dataclasses import dataclass
from typing import Final


@dataclass(frozen=True, slots=True)
class Difference:
    """One known difference.

    Attributes:
        manual: A quotation from docs/reference/docker-api.md that describes it.
        changes: The result lines that only Swarm has (`-`), then those that only dray has (`+`).
    """

    manual: str
    changes: tuple[str, ...]


DIFFERENCES: Final[dict[str, Difference]] = {
    "rename status": Difference("400 for a rename (Swarm: 501)", ("- 501", "+ 400")),
    "parameter status": Difference("400 for an invalid `rollback` (500)", ("- 500", "+ 400")),
    "conflict status": Difference('409 for "update out of sequence" (500)', ("- 500", "+ 409")),
    "rollback of scaling": Difference("keeps the number of replicas", ("- 2", "+ 0")),
    "mode change": Difference("can change a service's mode", ("- 501", "+ 200")),
    "placeholder": Difference(
        "an environment value that is not a valid template", ("- exit 1", "+ exit 0")
    ),
    "older logs": Difference("Logs exist for the last two containers", ("- crashed",)),
    "pending reason": Difference("not Swarm's `no suitable node`", ("- 1", "+ 0")),
    "job history": Difference(
        "lists only the last task of each finished slot", ("- Complete Complete",) * 2
    ),
    "scaled-down history": Difference("scaling down stay in the list", ("+ Shutdown Shutdown",)),
    "changed config": Difference(
        "with a changed secret or config replaces the tasks",
        ("- exit 1", "- only updates to Labels", "+ exit 0"),
    ),
    "last service": Difference("last service also removes its networks", ("- $N_default",)),
    "subnet": Difference(
        "`docker network create --subnet` is refused", ("- exit 0", "- <id>", "+ exit 1")
    ),
    "swarm update": Difference(
        "`docker swarm …` and `docker node promote|demote` are refused",
        ("- exit 0", "- Swarm updated.", "+ exit 1"),
    ),
}
