# `pre-commit install` runs these before each commit; they are those of `make lint`.
repos:
  - repo: local
    hooks:
      - id: format
        name: ruff format
        entry: .venv/bin/python -m ruff format
        language: system
        types: [python]
      - id: lint
        name: ruff check
        entry: .venv/bin/python -m ruff check --fix
        language: system
        types: [python]
      - id: types
        name: mypy
        entry: .venv/bin/python -m mypy --platform linux
        language: system
        types: [python]
        pass_filenames: false
