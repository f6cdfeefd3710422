"""The three role loops: follower, candidate, leader. `leading` has the parts of a leadership."""
