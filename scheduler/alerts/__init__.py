"""Sends problems to the URLs that operators have added."""
