"""A peak behind nginx and gunicorn, with a deployment and a killed leader."""
