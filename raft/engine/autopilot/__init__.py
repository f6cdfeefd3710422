"""A leader's automatic actions: transferring leadership, and helping a follower to catch up."""
