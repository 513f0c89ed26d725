"""The registry over DNS, for load balancers and anything else that resolves names.

A child process (``server``) serves the queries. It caches what the node last reported about each name and refreshes
that over a socket (``messages``) after a fraction of a second, so a flood of queries costs the node almost nothing.
"""
