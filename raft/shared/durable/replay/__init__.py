"""The replay: matches a function's calls to the records of its run, and records new steps."""
