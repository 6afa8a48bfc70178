"""`sealog dump`: prints segment and metadata files without a running broker."""
