site_name: coordlib
site_description: Distributed locks, shared state and transactions for Python services, with no server to run.
site_dir: build/site
hooks: [docs/hooks.py]
exclude_docs: |
  *.py
  __pycache__/
extra_css: [assets/site.css]
extra:
  polyfills: [assets/iframe-worker.js]  # from docs/hooks.py; without this name, the theme loads one from the internet

validation:
  omitted_files: warn
  unrecognized_links: warn
  anchors: warn

theme:
  name: material
  font: false  # the site loads nothing from other hosts
  icon: {logo: material/vector-triangle}
  features: [navigation.tabs, navigation.sections, navigation.footer, content.code.copy, search.highlight]
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      primary: teal
      accent: deep orange
      toggle: {icon: material/weather-night, name: Dark}
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: teal
      accent: orange
      toggle: {icon: material/weather-sunny, name: Light}

markdown_extensions:
  - admonition
  - pymdownx.highlight
  - pymdownx.superfences
  - toc: {permalink: true, toc_depth: 3}

plugins:
  - search
  - offline
  - mkdocstrings:
      handlers:
        python:
          options:
            extensions: ["docs/hooks.py:Docstrings"]
            docstring_options: {warnings: false}
            docstring_section_style: list
            filters: ["!^_"]
            inherited_members: true
            members_order: source
            merge_init_into_class: true
            separate_signature: true
            show_bases: false
            show_if_no_docstring: true
            show_overloads: false
            show_root_heading: true
            show_root_full_path: false
            show_signature_annotations: true
            show_source: false
            line_length: 80

# docs/hooks.py fills the empty sections.
nav:
  - Start:
      - Overview: index.md
      - tutorial.md
      - guarantees.md
      - questions.md
      - Comparison: comparison.md
  - How to:
      - Coordinate:
          - locks.md
          - Elections: elections.md
          - groups.md
      - Share state:
          - maps.md
          - counters.md
          - eventual.md
          - ids.md
      - Transactions:
          - transactions.md
          - databases.md
      - Events:
          - events.md
          - consumers.md
          - eventsourcing.md
      - In your application:
          - web-services.md
          - frameworks.md
          - adapters.md
          - asyncio.md
          - errors.md
          - testing-your-application.md
  - Concepts:
      - how-it-works.md
      - sessions.md
      - time.md
      - fencing.md
      - linearizability.md
      - consistency.md
      - two-phase-commit.md
  - Operations:
      - Set up:
          - deployment.md
          - sizing.md
          - shards.md
          - operating-shards.md
          - monitoring.md
          - secrets.md
      - Maintain:
          - Members: members.md
          - leadership.md
          - upgrades.md
          - backups.md
          - etcd.md
      - Fix:
          - incidents.md
          - recovery.md
          - stuck-transactions.md
  - Reference:
      - glossary.md
      - configuration.md
      - reference/command.md
      - stability.md
      - changelog.md
      - Python API: []
  - Internals:
      - architecture.md
      - divergence.md
      - speed.md
      - transaction-protocol.md
      - Formats:
          - formats.md
          - formats-disk.md
          - formats-machine.md
          - formats-eventual.md
      - Tests:
          - contributing.md
          - simulation.md
          - scenarios.md
          - planted-bugs.md
          - nemesis.md
          - histories.md
          - bugs-found.md
      - Decisions: []
