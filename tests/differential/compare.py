"""Compares dray's results with Compose's, allowing only declared and announced differences."""

import re

ASPECTS = ("exit", "stdout", "stderr", "containers", "order", "volumes")


def find_faults(scenario, expected, actual, outputs, differences):
    """Return a message for each undeclared, outdated or silent difference.

    Args:
        expected: Compose's result of each step.
        actual: dray's.
        outputs: Everything that dray printed in each step.
    """
    faults = []
    for index, (step, wanted, got) in enumerate(zip(scenario.steps, expected, actual, strict=True)):
        where = f"step {index + 1} `{step.do.strip()}`"
        declared = {aspect for aspects in step.differs.values() for aspect in aspects}
        differing = {aspect for aspect in ASPECTS if wanted.get(aspect) != got.get(aspect)}
        faults += [
            f"{where}: {aspect}\n  compose: {wanted.get(aspect)!r}\n  dray:    {got.get(aspect)!r}"
            for aspect in sorted(differing - declared - set(step.ignore))
        ]
        for name, aspects in step.differs.items():
            if not differing.intersection(aspects):
                faults.append(f"{where}: `{name}` is declared, but the results are the same")
            elif not re.search(differences[name].says, "\n".join(outputs[: index + 1])):
                faults.append(f"{where}: dray did not announce `{name}`")
    return faults
