"""`sealog init`, `sealog user`, `sealog acl` and `sealog quota`."""
