"""Topic data in files: sealed segments, and the Parquet archive that is made from them."""
