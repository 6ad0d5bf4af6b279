"""Keeps the list of problems, and sends them to the URLs that operators have added."""
