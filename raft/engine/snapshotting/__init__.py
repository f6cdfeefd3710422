"""Taking snapshots, compacting the log, and tracking a user's restore until it commits."""
