"""The rules of replicated volumes that plans depend on: their groups, and where those may move."""
