"""Registrations and their renewal.

- ``calls`` builds the requests, ``leases`` schedules heartbeats, and ``sharing`` detects other workers at the same
  address. They do no IO.
- ``registrar`` sends the requests and resolves their conflicts.
- ``keepalive`` runs the heartbeat loop, and ``registrations`` has the handles that ``register`` returns.
"""
