"""The client side: connecting to a node, validation, lease renewal."""
