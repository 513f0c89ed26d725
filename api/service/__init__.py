"""The operations of the registry on domain values, shared by all protocols. No HTTP, and domain errors only.

``layer.ServiceLayer`` is the entry point.
"""
