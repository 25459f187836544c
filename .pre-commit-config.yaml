# The hooks use the environment that `tests/run` makes, so they need no activation and have CI's versions.
repos:
  - repo: local
    hooks:
      - id: ruff-check
        name: ruff check
        entry: .venv/bin/ruff check --fix --force-exclude
        language: system
        types: [python]
      - id: ruff-format
        name: ruff format
        entry: .venv/bin/ruff format --force-exclude
        language: system
        types: [python]
      - id: mypy
        name: mypy strict
        entry: .venv/bin/mypy
        language: system
        types: [python]
        pass_filenames: false
      - id: proto
        name: generated protobuf code is fresh
        entry: .venv/bin/python -m raftstorage.proto.generate --check
        language: system
        files: ^proto/
        pass_filenames: false
