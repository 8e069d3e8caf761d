# Build the site with `make docs`, or preview it with `mkdocs serve`.
site_name: DeepSeekJob
site_description: A Kubernetes operator that runs distributed training and keeps it alive.
hooks: [tools/docs_site.py]

theme:
  name: material
  font: false # Web fonts are not reachable from every network.
  features: [content.code.copy, navigation.footer, navigation.tabs, search.highlight]
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      toggle: {icon: material/weather-night, name: Switch to dark mode}
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      toggle: {icon: material/weather-sunny, name: Switch to light mode}

plugins:
  # Chinese has no spaces between words, so each character is a term of its own.
  - search: {lang: [en, zh], separator: '[\s\-]+|(?=[\u4e00-\u9fff])|(?<=[\u4e00-\u9fff])'}

markdown_extensions:
  - pymdownx.highlight
  - pymdownx.superfences
  - toc:
      permalink: true
      # The same anchors as on GitHub.
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}}

validation:
  omitted_files: warn
  anchors: warn
  unrecognized_links: warn
not_in_nav: decisions/*

nav:
  - Home: index.md
  - Quick start: quick-start.md
  - Run a project: run.md
  - working-with-jobs.md
  - logs.md
  - Your own script:
      - Overview: custom-scripts.md
      - custom-scripts/images.md
      - custom-scripts/projects.md
      - custom-scripts/launchers.md
      - custom-scripts/ray.md
      - custom-scripts/checkpoints.md
      - custom-scripts/megatron.md
      - custom-scripts/resuming.md
      - custom-scripts/heartbeats.md
      - custom-scripts/metrics.md
      - custom-scripts/stopping.md
      - custom-scripts/automatic-saves.md
      - custom-scripts/frameworks.md
      - custom-scripts/startup-hook.md
      - custom-scripts/fast-restarts.md
      - custom-scripts/python-api.md
      - custom-scripts/migration.md
      - custom-scripts/compatibility.md
  - Train:
      - fine-tuning.md
      - supported-models.md
      - lora.md
      - pre-training.md
      - data.md
      - Trainer settings: training.md
      - deepspeed.md
      - elastic.md
      - managing-checkpoints.md
      - trainer-image.md
  - Operate:
      - Installation:
          - Install: operations.md
          - defaults.md
          - upgrades.md
          - releasing.md
          - selftest.md
          - Security: source/SECURITY.md
          - secrets.md
      - Running jobs:
          - scheduling.md
          - updating-jobs.md
          - recovery.md
          - drains.md
          - node-health.md
          - Bad nodes: bad-nodes.md
      - Monitoring:
          - dashboard.md
          - monitoring.md
          - alerts.md
          - gpu-metrics.md
          - stragglers.md
      - Storage:
          - object-stores.md
          - volumes.md
          - transfers.md
      - Network and nodes:
          - preflight.md
          - rdma.md
          - cpus-and-memory.md
          - huge-pages.md
  - Troubleshooting: troubleshooting.md
  - Reference:
      - API: api.md
      - Command line: cli.md
      - Reasons: reasons.md
      - metrics.md
      - glossary.md
      - Changelog: source/CHANGELOG.md
      - Measurements:
          - comparison.md
          - failures.md
          - benchmarks.md
          - soak.md
          - article-tricks.md
      - Development:
          - architecture.md
          - Decision records: decisions/index.md
          - Contributing: source/CONTRIBUTING.md
  - 中文:
      - 简介: zh/index.md
      - 快速入门: zh/quick-start.md
