"""`sealog init`, `sealog cert`, `sealog tenant`, `sealog user`, `sealog acl` and `sealog quota`."""
