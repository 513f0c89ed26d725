"""Everything around the replicated registry that is not consensus or the client library.

That is a node's protocols (HTTP, WebSockets, DNS, xDS), console and background jobs, the commands ``artemis`` and
``artemis-node``, and the programs that mirror other systems: the bridge and the Kubernetes sync. ``DESIGN.md`` has the
layers.
"""
