"""Protects the node's identity: certificate renewal, clone detection and rejoining."""
