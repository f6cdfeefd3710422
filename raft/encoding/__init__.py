"""Binary encodings of log entries, application values and results."""
