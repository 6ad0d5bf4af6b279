"""Lets plain containers of this node join the networks of projects, as guests."""
