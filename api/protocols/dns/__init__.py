"""The registry over DNS, for load balancers and everything else that resolves names.

A process of its own answers (``server``). It keeps what the node last said about a name, and asks the node again over a
socket (``messages``) when that is older than a moment. So a flood of questions costs the node next to nothing.
"""
