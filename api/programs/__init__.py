"""The programs that run outside a node, and reach it through the Python client. They never import the service layer."""
