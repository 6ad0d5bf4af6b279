"""Plans jobs that run on a cron schedule or on demand.

A *tick* is one scheduled time. A *run* is a separate service, such as `backup-run-17`, created from
one revision of its job. So changes to the job never affect a run, and everything that works on
services works on runs.
"""
