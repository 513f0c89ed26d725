"""Internals of the adapters for HTTP libraries and web servers. Applications import the public modules of ``client``.

- Callers: ``service_calls`` has the rules for calls by name, and ``httpx_library`` the classes for httpx and httpx2.
- Servers: ``serving``, ``claims`` and ``ports`` decide when an address is listed. ``gunicorn_master`` and
  ``gunicorn_worker`` implement this for Gunicorn, and ``lifespans``, ``listings``, ``supervisor`` and
  ``uvicorn_server`` for ASGI applications. ``server_internals`` checks that the server has what the adapters patch.
- Callers and servers: ``targets`` keeps a call from reaching another service at a reused address.
- Tests of applications: ``process_registry`` stands in for the cluster, and ``memory_clients`` loads it on demand.
"""
