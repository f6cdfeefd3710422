"""The values: how arguments, results and errors are recorded and rebuilt."""
