"""General helpers that do not depend on dray's data model."""
