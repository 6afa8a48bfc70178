"""`./run pipeline`: streams a year of flights through Spark and sealog, kills both, and checks every result."""
