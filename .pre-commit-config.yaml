# Run `make hooks` to install this hook. It calls make, so it uses the same pinned tools as CI.
repos:
  - repo: local
    hooks:
      - id: lint
        name: format and lint
        entry: make format lint
        language: system
        types_or: [python, markdown, toml]
        pass_filenames: false
