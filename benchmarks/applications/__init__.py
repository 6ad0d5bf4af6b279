"""Takes real applications through the same steps under Compose and under dray."""
