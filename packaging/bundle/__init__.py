"""Builds dray's bundles, the packages that wrap them, and releases. Run it through dev.sh."""
