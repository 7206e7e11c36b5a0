# The manual as a searchable site: `make docs` builds it into build/site.
site_name: everstep
site_description: Fault-tolerant, elastic pretraining on Megatron
site_dir: build/site
use_directory_urls: false
hooks: [docs/hooks.py]
exclude_docs: |
  *.py
  __pycache__/

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

theme:
  name: material
  font: false # the default loads fonts from another host
  palette:
    - {media: "(prefers-color-scheme: light)", scheme: default}
    - {media: "(prefers-color-scheme: dark)", scheme: slate}
  features: [content.code.copy, navigation.footer, navigation.sections, search.highlight]

plugins:
  - search:
      # Also splits names such as train.learning_rate into words.
      separator: '[\s\-_,:;=()\[\]"/]+|\.(?!\d)|&[lg]t;'

markdown_extensions:
  - pymdownx.highlight
  - pymdownx.superfences
  - toc:
      permalink: true
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}} # as on GitHub

nav:
  - Getting started:
      - Introduction: index.md
      - quickstart.md
      - verify.md
      - forks.md
      - job-files.md
      - Comparison with other tools: comparison.md
      - Examples:
          - Overview: examples.md
          - example-megatron_script.md
          - example-job_file.md
          - example-custom_model.md
          - example-custom_training.md
          - example-chat.md
  - How-to guides:
      - resume.md
      - updates.md
      - stages.md
      - scaling.md
      - multi-node.md
      - slurm.md
      - kubernetes.md
      - data.md
      - models.md
      - hugging-face.md
      - fine-tuning.md
      - user-code.md
      - monitoring.md
      - throughput.md
      - faults.md
      - simulate.md
      - troubleshooting.md
      - runbook.md
  - Concepts:
      - fault-tolerance.md
      - in-place.md
      - loops.md
      - reduced-tp.md
      - parallelism.md
      - hardware.md
      - bad-nodes.md
      - numerics.md
      - security.md
      - architecture.md
  - Reference:
      - Commands: commands.md
      - Settings: settings.md
      - Megatron-LM and torchtitan names: megatron-names.md
      - Python API: api.md
      - Metrics: metrics.md
      - Journal: journal.md
      - Fault kinds: fault-kinds.md
      - Controller protocol: protocol.md
      - run-directory.md
      - workloads.md
      - families.md
      - gpus.md
      - benchmarks.md
      - tested.md
      - glossary.md
      - development.md
      - changelog.md
