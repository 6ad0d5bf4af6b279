"""Decides the steps of a rolling reboot."""
