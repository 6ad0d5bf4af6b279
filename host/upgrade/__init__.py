"""Carries out the steps of an upgrade on this host, in a process that outlives the daemons."""
