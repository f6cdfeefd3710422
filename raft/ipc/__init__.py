"""How other processes use a node: the two ends of an endpoint, and what is said between them."""
