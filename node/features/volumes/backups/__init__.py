"""Backs up, restores and verifies the data of volumes with restic."""
