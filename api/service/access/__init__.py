"""Authentication, authorization and the audit log. ``admin/`` writes tokens and issuers, from a higher layer."""
