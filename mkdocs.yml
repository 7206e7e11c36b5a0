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
      - slurm.md
      - kubernetes.md
  - Evaluate everstep:
      - Comparison with other tools: comparison.md
      - simulate.md
      - gpus.md
      - examples.md
      - example-megatron_script.md
      - example-smollm2.md
  - Your script:
      - install.md
      - torchrun.md
      - verify.md
      - configuration.md
      - workloads.md
      - forks.md
      - fine-tuning.md
      - launchers.md
  - More on clusters:
      - multi-node.md
      - storage.md
      - security.md
  - Operate a job:
      - monitoring.md
      - throughput.md
      - faults.md
      - numerics.md
      - silent-corruption.md
      - updates.md
      - scaling.md
      - resume.md
      - data.md
      - hugging-face.md
  - Diagnose a problem:
      - troubleshooting.md
      - runbook.md
      - bad-nodes.md
  - How recovery works:
      - snapshots.md
      - in-place.md
      - fewer-replicas.md
      - parallelism.md
      - reduced-tp.md
      - hardware.md
  - Reference:
      - recovery.md
      - Commands: commands.md
      - Settings: settings.md
      - Python API: api.md
      - Metrics: metrics.md
      - Journal: journal.md
      - Fault kinds: fault-kinds.md
      - run-directory.md
      - slurm-reference.md
      - kubernetes-reference.md
      - families.md
      - benchmarks.md
      - tested.md
      - glossary.md
      - changelog.md
      - migration.md
  - Contribute:
      - contributing.md
      - architecture.md
      - development.md
      - protocol.md
