"""A new daemon is kept once it stays ready, and given up when it is late or stuck."""

from __future__ import annotations

from dray.host.upgrade.core import STABLE_S, URGENT_IDLE_TIMEOUT_S, TrialJudge, TrialSample


def sample(elapsed_s, idle_s=0.0, *, is_serving=False, is_ready=False):
    """Return an observation of a daemon that is alive."""
    return TrialSample(elapsed_s, idle_s, True, is_serving or is_ready, is_ready)


def test_stability_counts_from_when_the_daemon_became_ready():
    """A slow start earns no credit."""
    trial = TrialJudge(15.0, is_urgent=False)
    assert trial.judge(sample(10.0, is_ready=True)) is None
    assert trial.judge(sample(9.5 + STABLE_S, is_ready=True)) is None
    assert trial.judge(sample(10.0 + STABLE_S, is_ready=True)) == ""


def test_a_non_urgent_daemon_fails_its_trial_only_after_the_full_timeout():
    """However idle it is, as long as no lease is running out."""
    trial = TrialJudge(15.0, is_urgent=False)
    assert trial.judge(sample(15.0, 15.0)) is None
    assert "after 15 s (a slow host needs --ready-timeout)" in trial.judge(sample(15.5, 15.5))


def test_the_urgent_idle_timeout_excludes_time_spent_serving():
    """It is then waiting for others."""
    trial = TrialJudge(15.0, is_urgent=True)
    assert trial.judge(sample(6.0, 5.0, is_serving=True)) is None
    assert trial.judge(sample(9.0, 5.0 + URGENT_IDLE_TIMEOUT_S)) is None
    assert "idle" in trial.judge(sample(10.0, 5.5 + URGENT_IDLE_TIMEOUT_S))
