"""``artemis-kubernetes``: syncs Kubernetes Services with Artemis in both directions; see ``kubernetes-sync.md``.

It is an ordinary client of ``artemis.client`` and needs the ``kubernetes`` extra. The modules are internal.

- ``launcher``, ``cli``, ``settings`` and ``connections`` start it, and ``sync`` connects the parts.
- ``importer`` registers endpoints. ``selection`` and ``instances`` decide which, without IO.
- ``exporter`` writes Services and EndpointSlices. ``catalog`` follows Artemis for it; ``ownership``,
  ``services`` and ``slices`` decide what to write, without IO.
- ``informer`` and ``writer`` use ``api_server``, whose HTTP client ``kubeconfig`` and ``credential_plugin`` set up.
- ``status`` names the problems and metrics.
- ``artemis.api.programs.mirror`` has what the sync shares with ``artemis bridge``, including all writes to Artemis.

Both directions compare the desired state with the actual one and keep nothing on disk, so a restart changes nothing.
"""
