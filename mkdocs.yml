# Build the site with `make docs`, or preview it with `mkdocs serve`.
site_name: DeepSeekJob
site_description: A Kubernetes operator that runs distributed PyTorch training and keeps it alive. It also runs on one machine.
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
  - search:
      # Chinese has no spaces between words, so each character is a term of its own. See tools/docs_site.py.
      separator: '[\s\-,:;!?=\[\](){}$"/\u3000-\u303f\uff00-\uffef]+|\.(?!\w)|(?=[\u4e00-\u9fff])|(?<=\u200b)'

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

nav:
  - Home: index.md
  - Tutorial: quick-start.md
  - Guides:
      - Run the operator:
          - Install: guides/install.md
          - First day on GPUs: guides/first-day-on-gpus.md
          - Upgrade: guides/upgrade.md
      - Run jobs:
          - Recipes for DeepSeek models: guides/recipes.md
          - Use the tricks from the articles: guides/articles.md
          - Manage jobs and get results: guides/manage-jobs.md
          - Plain kubectl and pipelines: guides/pipelines.md
          - Troubleshooting: guides/diagnose.md
      - Your own script:
          - Protect your own script: guides/own-script.md
          - Run a directory: guides/run.md
          - Which files a job keeps: guides/files.md
          - Bring an image and data: guides/images-and-data.md
          - Start jobs from Python: guides/python.md
          - Megatron: guides/megatron.md
          - Ray and verl: guides/ray.md
      - One machine:
          - Fine-tune a model: guides/fine-tune.md
          - Train on one machine: guides/one-machine.md
  - Topics:
      - Running the cluster:
          - cluster/operations.md
          - cluster/storage.md
          - cluster/network.md
          - cluster/hardware.md
          - cluster/cpus-and-memory.md
          - cluster/node-health.md
          - cluster/monitoring.md
          - cluster/alerts.md
          - Security: source/SECURITY.md
      - Running jobs:
          - jobs/recovery.md
          - jobs/scheduling.md
          - jobs/updating-jobs.md
          - jobs/managing-checkpoints.md
          - jobs/dashboard.md
      - The built-in trainer:
          - trainer/training.md
          - trainer/data.md
          - trainer/supported-models.md
          - trainer/deepspeed.md
          - trainer/elastic.md
          - trainer/image.md
      - How a script is protected:
          - scripts/compatibility.md
          - scripts/checkpoints.md
          - scripts/resume.md
          - scripts/heartbeats.md
          - scripts/launchers.md
          - scripts/startup-hook.md
          - scripts/warm-restarts.md
          - scripts/adapters.md
  - Reference:
      - API: reference/api.md
      - Command line: reference/cli.md
      - Python API: reference/python-api.md
      - Reasons: reference/reasons.md
      - reference/metrics.md
      - reference/files.md
      - reference/resumes.md
      - reference/one-machine.md
      - reference/glossary.md
      - Changelog: source/CHANGELOG.md
      - Measurements:
          - measurements/limitations.md
          - measurements/comparison.md
          - measurements/failures.md
          - measurements/benchmarks.md
  - Design:
      - design/index.md
      - design/control-loop.md
      - design/fault-detection.md
      - design/recovery.md
      - design/checkpoints.md
      - design/scripts.md
      - design/resumes.md
      - design/trainer.md
      - design/placement.md
      - design/local-runs.md
      - design/tenants-and-upgrades.md
      - design/tools-and-tests.md
      - Contributing: source/CONTRIBUTING.md
      - design/releasing.md
  - 中文:
      - 简介: zh/index.md
      - 快速入门: zh/quick-start.md
      - 运行 Operator:
          - zh/guides/install.md
          - zh/guides/first-day-on-gpus.md
          - zh/guides/upgrade.md
      - 运行任务:
          - zh/guides/recipes.md
          - zh/guides/articles.md
          - zh/guides/manage-jobs.md
          - zh/guides/pipelines.md
          - zh/guides/diagnose.md
      - 你自己的脚本:
          - zh/guides/own-script.md
          - zh/guides/run.md
          - zh/guides/files.md
          - zh/guides/images-and-data.md
          - zh/guides/python.md
          - zh/guides/megatron.md
          - zh/guides/ray.md
      - 单机使用:
          - zh/guides/fine-tune.md
          - zh/guides/one-machine.md
