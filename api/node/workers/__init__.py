"""Worker processes, which serve all clients of a node on further cores (the setting ``readers``).

The consensus process starts the workers and sends them its state and every applied entry (``pool``). Each worker
accepts connections on the node's sockets and runs the whole application (``worker``) on its copy of the state
(``replica``). Calls go over a ``channel`` in both directions. Limits are counted in ``shared_memory``.

Caches, discovery filters, fair scheduling and TLS sessions are per worker. While no worker runs, connections wait in
the kernel's backlog, and that time counts towards the deadline of a write. If the consensus process is killed, the
workers respond to open writes with the outcome ``unknown``, and exit.
"""
