"""Provides what every command needs: settings, shared flags, a connection and output."""
