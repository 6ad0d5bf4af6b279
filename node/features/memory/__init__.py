"""Keeps the order in which the kernel kills containers for memory."""
