"""The worker: claims runs, executes them on its threads, and reports due times."""
