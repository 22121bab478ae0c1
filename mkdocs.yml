# The site: uv run mkdocs serve, or uv run mkdocs build --strict
site_name: fedlocal
site_description: Local SGD and its whole family, simulated and compared
docs_dir: docs
site_dir: site
use_directory_urls: false   # pages can be read from a disk, too
exclude_docs: |
  hooks.py
  griffe_docstrings.py
  public_api.py
  reference_pages.py
  experiments/*.py
  experiments/papers
  experiments/topics
  experiments/results
  quickstart.ipynb
hooks: [docs/hooks.py]
watch: [README.md, CONTRIBUTING.md, CHANGELOG.md, SECURITY.md, benchmarks, examples, fedlocal, strategies, partitions]

theme:
  name: material
  font: false   # nothing is fetched from elsewhere
  features: [navigation.sections, navigation.top, content.code.copy]

extra_css: [tables.css]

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
            extensions: [docs/griffe_docstrings.py]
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

# Design and measurements can be reached by links; the hook keeps them out of the search.
not_in_nav: |
  /decisions/
  /benchmarks/
  /contributing/
  /contributing*.md
  /security.md

# The hook adds the findings and the families of strategies.
nav:
  - Home: index.md
  - Getting started:
      - quickstart.md
      - examples/README.md
      - coming-from.md
      - reproduce.md
      - data.md
      - batches.md
      - streaming.md
      - models.md
      - your-own.md
      - scoring.md
      - paper.md
      - study.md
      - schedules.md
      - results.md
      - troubleshooting.md
      - upgrading.md
  - Methods:
      - methods.md
      - personal.md
      - robust.md
      - availability.md
      - privacy.md
      - language.md
      - adapters.md
  - Your own method:
      - extending.md
      - training-code.md
      - protocol.md
      - gallery.md
      - slots.md
      - debugging.md
  - GPUs and deployment:
      - gpu.md
      - distributed.md
      - own-script.md
      - real-time.md
      - flower.md
      - deployment.md
      - deployment/services.md
      - asynchrony.md
      - deployment/small-devices.md
      - site-data.md
      - site-keys.md
      - site-rules.md
      - secure-aggregation.md
  - Reference:
      - settings.md
      - sweep.md
      - reports.md
      - formats.md
      - limits.md
      - conventions.md
      - differences.md
      - Rules and special cases:
          - reference/tables.md
          - reference/datasets.md
          - reference/language-data.md
          - reference/batch-rules.md
          - reference/model-checks.md
          - reference/client-optimizers.md
          - reference/stability.md
          - reference/components.md
          - reference/execution.md
          - reference/distributed-runs.md
          - reference/sweep-rules.md
          - reference/run-record.md
          - reference/round-times.md
          - reference/real-savings.md
          - reference/report-rules.md
          - reference/recipes.md
          - reference/privacy-accounting.md
          - reference/deployment-details.md
          - reference/deployment-failures.md
          - reference/allow.md
      - architecture.md
      - changelog.md
      - Findings of the papers: []
      - Python reference:
          - api.md
          - reference/simulate.md
          - reference/own-script.md
          - reference/method.md
          - reference/examples.md
          - reference/callbacks.md
          - reference/data.md
          - reference/partitions.md
          - reference/augmentation.md
          - reference/models.md
          - reference/losses.md
          - reference/metrics.md
          - Strategies: [reference/strategies.md]
          - reference/strategy.md
          - reference/pieces.md
          - reference/steps.md
          - reference/server.md
          - reference/corrections.md
          - reference/period.md
          - reference/mixing.md
          - reference/compress.md
          - reference/sampling.md
          - reference/personal.md
          - reference/availability.md
          - reference/attacks.md
          - reference/privacy.md
          - reference/clock.md
          - reference/folders.md
          - reference/tracking.md
          - reference/flower.md
