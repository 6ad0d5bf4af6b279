"""Reports the cluster's health and events, and manages its nodes and settings."""
