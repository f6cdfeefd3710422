"""Running a node as a service: environment, discovery, dead server cleanup."""
