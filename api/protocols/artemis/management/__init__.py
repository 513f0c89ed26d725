"""The management plane as tools of the earlier Java servers use it (``management.md``)."""
