# A declarative pipeline between topics and tables. Run `spark-pipelines run` here; see docs/guides/spark.md.
name: sealog-orders
storage: storage-root
libraries:
  - glob:
      include: transformations/**
configuration:
  spark.sql.shuffle.partitions: "2"
