"""Shared code of the programs that mirror another system into Artemis: the bridge and the Kubernetes sync.

- ``reconciler`` adopts, renews, writes and removes the instances that the program owns, through ``registry``.
- ``leadership`` lets one of several replicas work, and gives ``registry`` the token that fences its writes.
- ``status`` collects problems and metrics, and ``probes`` serves them.
- ``wakeup`` and ``backoff`` pace the loops, and ``connections`` creates the client from the command line.

Nothing is kept on disk: a restarted or replaced process finds its instances in Artemis, and watchers see no change.
"""
