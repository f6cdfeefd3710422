"""The members of the cluster, and which servers this one believes."""
