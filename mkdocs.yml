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
  features: [content.code.copy, navigation.footer, search.highlight]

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
  - Start here:
      - Introduction: index.md
      - quickstart.md
      - failures.md
      - benchmarks.md
      - tested.md
  - Your script:
      - install.md
      - torchrun.md
      - launchers.md
      - forks.md
      - workloads.md
      - examples.md
      - example-megatron_script.md
      - example-smollm2.md
  - Your cluster:
      - slurm.md
      - kubernetes.md
      - multi-node.md
      - security.md
  - Operate a run:
      - on-call.md
      - monitoring.md
      - resume.md
      - hugging-face.md
      - run-directory.md
  - How recovery works:
      - recovery.md
      - reduced-tp.md
      - numerics.md
  - Reference:
      - Commands: commands.md
      - Settings: settings.md
      - Python API: api.md
      - Metrics: metrics.md
      - runbook.md
      - Journal: journal.md
      - Fault kinds: fault-kinds.md
      - differences.md
      - decisions.md
      - slurm-reference.md
      - changelog.md
  - Contribute:
      - contributing.md
      - architecture.md
      - development.md
      - protocol.md
