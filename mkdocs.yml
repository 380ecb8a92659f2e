site_name: coordlib
site_description: Distributed locks, shared state and transactions for Python services, with no server to run.
site_dir: build/site
hooks: [docs/hooks.py]
exclude_docs: |
  *.py
  __pycache__/
extra_css: [assets/colours.css, assets/site.css]  # docs/hooks.py takes the colours and the icon from the status page
extra:
  polyfills: [assets/iframe-worker.js]  # from docs/hooks.py; without this name, the theme loads one from the internet

validation:
  omitted_files: warn
  unrecognized_links: warn
  anchors: warn

theme:
  name: material
  font: false  # the site loads nothing from other hosts
  favicon: assets/icon.svg
  icon: {logo: material/vector-triangle}
  features:
    [navigation.tabs, navigation.sections, navigation.footer, content.code.copy, content.tabs.link, search.highlight]
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      primary: custom
      accent: custom
      toggle: {icon: material/weather-night, name: Dark}
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: custom
      accent: custom
      toggle: {icon: material/weather-sunny, name: Light}

markdown_extensions:
  - admonition
  - md_in_html
  - pymdownx.highlight
  - pymdownx.superfences
  - pymdownx.tabbed: {alternate_style: true}
  - sane_lists  # a list keeps its first number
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
            filters: ["!^_", "!_gen$"]
            inherited_members: true
            members_order: source
            merge_init_into_class: true
            separate_signature: true
            show_bases: false
            show_if_no_docstring: true
            overloads_only: true  # the signature of an implementation is mostly Any
            show_root_heading: true
            show_root_full_path: false
            show_signature_annotations: true
            show_source: false
            line_length: 80

# docs/hooks.py fills the empty section.
nav:
  - Start:
      - Overview: index.md
      - Only locks: start/only-locks.md
      - start/tutorial.md
      - start/before-production.md
      - Example shop: start/shop.md
      - start/applications.md
      - start/migrating.md
      - start/guarantees.md
      - Comparison: start/comparison.md
  - Guide:
      - Coordinate:
          - guide/locks.md
          - guide/sessions.md
          - guide/elections.md
      - Share state:
          - guide/maps.md
          - guide/consistency.md
          - guide/ids.md
          - guide/events.md
          - guide/aggregates.md
      - Commit together:
          - guide/transactions.md
          - Django: guide/django.md
          - SQLAlchemy: guide/sqlalchemy.md
          - Plain drivers: guide/drivers.md
          - guide/callee.md
          - A task for every commit: guide/outbox.md
          - guide/services.md
          - guide/writing-a-resource.md
      - In your application:
          - guide/how-it-works.md
          - guide/lifecycle.md
          - guide/frameworks.md
          - guide/adapters.md
          - guide/errors.md
          - guide/troubleshooting.md
          - guide/testing-your-application.md
  - Operate:
      - operate/deployment.md
      - operate/single-machine.md
      - operate/security.md
      - operate/sizing.md
      - operate/database-servers.md
      - operate/monitoring.md
      - operate/incidents.md
      - operate/maintenance.md
      - Members: operate/members.md
      - Backups: operate/backups.md
      - operate/shards.md
      - operate/etcd.md
  - Reference:
      - reference/glossary.md
      - reference/configuration.md
      - reference/command.md
      - reference/transactions.md
      - reference/databases.md
      - reference/web-services.md
      - Side effects: reference/side-effects.md
      - Locked tables: reference/row-locks.md
      - Stopping: reference/stopping.md
      - Operations and spans: reference/operations.md
      - Caveats: reference/caveats.md
      - reference/patches.md
      - reference/stability.md
      - reference/tested.md
      - reference/benchmarks.md
      - reference/changelog.md
      - Python API: []
  - Internals:
      - internals/architecture.md
      - internals/design.md
      - internals/terms.md
      - internals/divergence.md
      - internals/transaction-protocol.md
      - internals/formats.md
      - internals/formats-disk.md
      - internals/formats-machine.md
      - internals/testing.md
      - internals/simulation.md
      - internals/platforms.md
