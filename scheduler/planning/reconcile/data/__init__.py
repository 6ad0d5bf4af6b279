"""Where the data of services is, and which nodes that ties them to."""
