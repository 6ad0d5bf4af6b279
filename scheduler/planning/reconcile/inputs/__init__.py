"""The reconciler's inputs: nodes, tasks, revisions, node reports and request counts."""
