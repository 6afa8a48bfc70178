# A declarative pipeline between topics and tables: `spark-pipelines run` in this folder (docs/spark.md).
name: sealog-orders
storage: storage-root
libraries:
  - glob:
      include: transformations/**
configuration:
  spark.sql.shuffle.partitions: "2"
