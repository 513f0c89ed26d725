"""Administration of tokens and of the issuers of JWTs."""
