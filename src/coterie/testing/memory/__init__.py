"""A network within one process, over which the nodes of a `Cluster` call each other."""
