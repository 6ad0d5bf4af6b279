"""What the cluster's objects, events and logs look like in Docker's API."""
