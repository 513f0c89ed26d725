"""The management plane as tools of the Java server use it (``management.md``)."""
