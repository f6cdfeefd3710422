"""What a leader does unasked: handing leadership over, and helping a follower to catch up."""
