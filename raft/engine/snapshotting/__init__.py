"""Taking snapshots, and tracking a restore until it commits."""
