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
      - start/guarantees.md
      - Comparison: start/comparison.md
  - Guide:
      - Your framework:
          - guide/django.md
          - guide/fastapi.md
          - guide/frameworks.md
      - Coordinate:
          - guide/locks.md
          - guide/elections.md
          - guide/ids.md
      - Share state:
          - guide/maps.md
          - guide/events.md
          - guide/aggregates.md
      - Commit together:
          - guide/transactions.md
          - guide/sqlalchemy.md
          - guide/databases.md
          - guide/web-services.md
          - guide/side-effects.md
          - guide/row-locks.md
          - guide/services.md
      - When things fail:
          - guide/errors.md
          - guide/testing-your-application.md
  - Operate:
      - operate/deployment.md
      - operate/security.md
      - operate/sizing.md
      - operate/database-servers.md
      - operate/monitoring.md
      - operate/incidents.md
      - operate/maintenance.md
      - operate/backups.md
      - operate/shards.md
      - operate/etcd.md
  - Reference:
      - reference/glossary.md
      - reference/configuration.md
      - reference/command.md
      - reference/performance.md
      - reference/stability.md
      - reference/patches.md
      - reference/changelog.md
      - Python API: []
  - Internals:
      - internals/architecture.md
      - internals/design.md
      - internals/divergence.md
      - internals/transaction-protocol.md
      - internals/formats.md
      - internals/formats-disk.md
      - internals/formats-machine.md
      - internals/testing.md
