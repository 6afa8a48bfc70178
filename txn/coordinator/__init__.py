"""The transaction coordinator: producer ids, open transactions, commit, abort and recovery."""
