"""A demonstration of exactly-once processing over real data, with the broker killed in mid-transaction.

`python -m examples.demo` streams the 336,776 flights that left New York City in 2013 through two topics with stock
kafka-python clients. It aborts some transactions on purpose, kills the broker twice, and then audits the result.

Modules: flights (the data set and the expected totals), server (the broker process), feeder (stage 1), totals
(stage 2),
ledger (the outcomes that producers saw), audit (the records that consumers see) and screen (the output).
"""
