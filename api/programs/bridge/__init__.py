"""``artemis bridge``: keeps Artemis and an old registry complete in both directions; see ``docs/migration.md``.

It is an ordinary client of both sides. The modules are internal.

- ``bridge`` connects the parts, and ``connections`` creates them from the command line.
- ``artemis_view`` and ``old_view`` follow the two sides, and tell originals from copies.
- ``inbound`` writes copies to Artemis, and ``outbound`` to the old registry.
- ``adapter`` is the interface of an old registry. ``eureka``, ``consul`` and ``java`` implement it over ``http``.

The rule of both directions: an instance gets a copy on the other side unless that side has an original with its key.

An *original* is an application's own registration. A *copy* is a registration that a bridge has written.
"""
