# The site: uv run mkdocs serve, or uv run mkdocs build --strict
site_name: fedlocal
site_description: Local SGD and its whole family, simulated and compared
docs_dir: docs
site_dir: site
use_directory_urls: false   # pages can be read from a disk, too
exclude_docs: |
  contributing/site/*.py
  evidence/findings/*.py
  evidence/findings/drift_study/*
  !evidence/findings/drift_study/runs
  __pycache__
  evidence/findings/papers
  evidence/findings/topics
  start/tutorial.ipynb
hooks: [docs/contributing/site/hooks.py]
watch: [README.md, CONTRIBUTING.md, CHANGELOG.md, SECURITY.md, benchmarks, conf, examples, fedlocal, strategies, partitions]

theme:
  name: material
  font: false   # nothing is fetched from elsewhere
  # Without pruning, the menu adds 100 kB to every page.
  features: [navigation.indexes, navigation.prune, navigation.top, content.code.copy]

extra_css: [contributing/site/tables.css]

extra:
  generator: false

plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [.]
          options:
            docstring_style: google
            extensions: [docs/contributing/site/griffe_docstrings.py]
            filters: ["!^_"]
            merge_init_into_class: true
            heading_level: 2
            members_order: source
            separate_signature: true
            show_category_heading: false
            show_if_no_docstring: false
            show_root_full_path: true
            show_root_heading: true
            show_signature_annotations: true
            show_source: false

markdown_extensions:
  - admonition
  - attr_list
  - tables
  - toc: {permalink: true}
  - pymdownx.highlight
  - pymdownx.magiclink
  # Name the language of an included file as { .python }, or ruff reformats the line that includes it.
  - pymdownx.snippets: {base_path: !relative $config_dir, check_paths: true}
  - pymdownx.superfences

validation:
  nav: {omitted_files: warn, not_found: warn, absolute_links: warn}
  links: {not_found: warn, anchors: warn, absolute_links: warn, unrecognized_links: warn}

# Each section is a folder of docs/. The hook adds the families of strategies.
nav:
  - Home: index.md
  - Start:
      - start/install.md
      - start/tutorial.md
      - start/examples.md
      - start/coming-from.md
      - start/troubleshooting.md
  - Sweeps:
      - sweeps/sweep.md
      - sweeps/results.md
      - sweeps/paper.md
      - sweeps/clusters.md
      - sweeps/reproduce.md
  - Data and models:
      - data/tables.md
      - data/other-data.md
      - data/partitions.md
      - data/models.md
      - data/language.md
  - Methods:
      - methods/choose.md
      - methods/personal.md
      - methods/robust.md
      - methods/privacy.md
      - methods/availability.md
      - methods/extending.md
      - methods/training-code.md
      - methods/slots.md
      - methods/variant.md
      - methods/debugging.md
  - Run:
      - run/gpu.md
      - run/gpu-box.md
      - run/flower.md
      - run/distributed.md
      - run/own-script.md
      - run/real-time.md
  - Deploy:
      - deploy/deployment.md
      - deploy/site-data.md
      - deploy/site-keys.md
      - deploy/site-rules.md
      - deploy/asynchrony.md
      - deploy/upgrade.md
  - Evidence:
      - Findings of the papers:
          - evidence/findings/index.md
          - Local SGD and its speedup:
              - evidence/findings/convex_speedup.md
              - evidence/findings/stich_speedup.md
              - evidence/findings/scale_accuracy.md
              - evidence/findings/adacomm_time.md
          - Asynchrony and overlap:
              - evidence/findings/async_speedup.md
              - evidence/findings/overlap_time.md
              - evidence/findings/stragglers.md
          - Drift correction:
              - evidence/findings/vrl_noniid.md
              - evidence/findings/rounds_by_steps.md
              - evidence/findings/vrl_sgd_mnist.md
              - evidence/findings/vrl_text.md
              - evidence/findings/exact_minimum.md
              - evidence/findings/drift_by_depth.md
          - Compression and redundancy:
              - evidence/findings/double_compression.md
              - evidence/findings/error_feedback.md
              - evidence/findings/redundancy.md
              - evidence/findings/three_ideas.md
          - Gossip and elastic averaging:
              - evidence/findings/cooperative.md
              - evidence/findings/periodic_gossip.md
              - evidence/findings/gossip.md
              - evidence/findings/easgd_alpha.md
          - Methods compared:
              - evidence/findings/family_table.md
              - evidence/findings/family_table_mnist.md
              - evidence/findings/personal.md
              - evidence/findings/diloco_gpt.md
          - Robustness and privacy:
              - evidence/findings/byzantine.md
              - evidence/findings/dp_curve.md
      - evidence/speed.md
      - evidence/reliability.md
      - evidence/differences.md
      - evidence/security.md
  - Reference:
      - reference/settings.md
      - reference/methods.md
      - Start:
          - reference/conventions.md
          - reference/gallery.md
          - reference/examples.md
      - Sweeps:
          - reference/sweep-rules.md
          - reference/metrics.md
          - reference/formats.md
          - reference/resume.md
          - reference/reports.md
          - reference/recipes.md
      - Data and models:
          - reference/tables.md
          - reference/datasets.md
          - reference/batch-rules.md
          - reference/model-checks.md
          - reference/language-data.md
      - Methods:
          - reference/client-optimizers.md
          - reference/privacy-accounting.md
          - reference/method-rules.md
          - reference/components.md
      - Run:
          - reference/execution.md
          - reference/flower-rules.md
          - reference/synchronize.md
          - reference/round-times.md
      - Deploy:
          - reference/deployment-details.md
          - reference/deployment-failures.md
          - reference/allow.md
      - reference/upgrading.md
      - reference/changelog.md
  - Python API:
      - api/index.md
      - api/simulate.md
      - api/synchronize.md
      - api/method.md
      - api/callbacks.md
      - api/data.md
      - api/partitions.md
      - api/augmentation.md
      - api/models.md
      - api/losses.md
      - api/metrics.md
      - Strategies: [api/strategies.md]
      - api/strategy.md
      - api/pieces.md
      - api/steps.md
      - api/server.md
      - api/corrections.md
      - api/period.md
      - api/mixing.md
      - api/compress.md
      - api/sampling.md
      - api/personal.md
      - api/availability.md
      - api/attacks.md
      - api/privacy.md
      - api/clock.md
      - api/folders.md
      - api/tracking.md
      - api/flower.md
  - Contributing:
      - contributing/index.md
      - contributing/architecture.md
      - contributing/checklists.md
      - contributing/add-a-method.md
      - contributing/benchmarks.md
      - Design:
          - contributing/design/slots.md
          - contributing/design/user-code.md
          - contributing/design/speed.md
          - contributing/design/runs.md
          - contributing/design/flower.md
          - contributing/design/secure-aggregation.md
          - contributing/design/private-apis.md
