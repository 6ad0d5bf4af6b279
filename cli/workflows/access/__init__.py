"""Obtains the credentials of a user: tokens, passphrases and the context that a login saves."""
