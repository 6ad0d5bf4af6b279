"""Decides what a remote host lacks, and what is changed on it."""
