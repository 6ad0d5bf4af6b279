"""What planning knows of the cluster: nodes, tasks, revisions, reports and traffic."""
