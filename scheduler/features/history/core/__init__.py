"""The pure parts of the metric history."""
