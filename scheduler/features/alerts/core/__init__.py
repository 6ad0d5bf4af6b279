"""Pure logic: routing and wording of alerts, and the drafts of their writes."""
