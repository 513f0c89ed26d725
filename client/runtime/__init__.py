"""Time, waiting, background tasks, forks and shutdown.

``base`` has the interface that all other parts of the client use. ``threads`` implements it for ``ArtemisClient``, and
``event_loop`` for ``AsyncArtemisClient``. ``greenlets`` adapts the former to gevent.
"""
