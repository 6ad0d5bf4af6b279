"""Authenticates and authorizes API callers, and manages certificates and encryption keys."""
