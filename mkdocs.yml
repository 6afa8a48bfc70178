site_name: sealog
site_description: A transactional event log that speaks the Kafka protocol

theme:
  name: material
  font: false
  features:
    - content.code.copy
    - navigation.sections
    - navigation.footer

markdown_extensions:
  - admonition
  - toc:
      permalink: true
  - pymdownx.highlight
  - pymdownx.superfences:
      custom_fences:
        - name: mermaid
          class: mermaid
          format: !!python/name:pymdownx.superfences.fence_code_format

# A strict build turns each of these warnings into an error.
validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

nav:
  - Home: index.md
  - Getting started: getting-started.md
  - Concepts:
      - concepts/transactions.md
      - concepts/durable-transactions.md
      - concepts/snapshots.md
      - concepts/ranges-and-segments.md
      - concepts/retention-and-compaction.md
  - Guides:
      - guides/kafka-python.md
      - guides/topics.md
      - guides/pytest.md
      - guides/spark.md
      - guides/tables.md
      - guides/queues.md
      - guides/flink.md
      - guides/kafka-connect.md
      - guides/migrate-from-kafka.md
  - Operations:
      - operations/broker.md
      - operations/cluster.md
      - operations/deployment.md
      - operations/backup.md
      - operations/upgrading.md
      - operations/tiered-storage.md
      - operations/security.md
      - operations/tenants.md
      - operations/monitoring.md
      - operations/console.md
      - operations/disk-full-and-repair.md
      - operations/inspecting-data.md
      - operations/runbook.md
  - Reference:
      - reference/settings.md
      - reference/topic-settings.md
      - reference/cli.md
      - reference/compatibility.md
      - reference/metrics.md
      - reference/permissions.md
      - reference/record-validation.md
      - reference/spark-options.md
  - Internals:
      - design.md
      - raft.md
      - internals/peer-protocol.md
      - internals/request-fairness.md
      - internals/compiled-modules.md
      - internals/tiered-storage.md
      - internals/snapshots-and-backups.md
      - internals/queues.md
      - internals/testing.md
      - internals/model-checking.md
      - internals/performance.md
      - internals/benchmark-results.md
  - glossary.md
