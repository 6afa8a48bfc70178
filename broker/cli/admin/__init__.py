"""`sealog topic`, `sealog group` and `sealog txn`: the operations of `broker.admin` on the command line."""
