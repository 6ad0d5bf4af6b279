"""Manages a user's credentials for clusters: login, saved contexts and certificate renewal."""
