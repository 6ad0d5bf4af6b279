"""Makes up the times of a schedule's backups."""

import random

HOUR_S = 3_600
DAY_S = 86_400
START_S = 1_735_689_600  # 2025-01-01, UTC


def list_hourly_times(seed: int, days: int) -> list[int]:
    """Return the times of hourly backups, oldest first, with outages of hours, days and weeks."""
    rng = random.Random(seed)
    hours = set(range(days * 24))
    for length_max, count in ((6, 40), (4 * 24, 8), (45 * 24, 2)):
        for _ in range(count):
            start = rng.randrange(1, (days - 50) * 24)
            hours -= set(range(start, start + rng.randint(length_max // 2, length_max)))
    return [START_S + hour * HOUR_S + rng.randrange(300) for hour in sorted(hours)]
