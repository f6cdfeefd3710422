"""Durable functions. This folder has the API: definitions, steps, and the handles of runs.

`worker` claims runs, `replay` executes one, `values` records what its steps take and return, and
`checks` finds the code that a replay would not repeat faithfully.
"""
