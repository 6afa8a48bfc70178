"""Authentication, authorization, quotas and the audit log. SECURITY.md has the threat model."""
