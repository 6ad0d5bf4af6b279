"""Defines gossip's wire format: messages, their encoding and their encryption."""
