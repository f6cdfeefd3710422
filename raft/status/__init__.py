"""The records in which a server reports its condition: findings, its release and its machine."""
