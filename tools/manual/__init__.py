"""``make docs``: the manual as a web site that needs no network and no server.

Sphinx builds it. Its parser MyST follows CommonMark, so the pages read the same as in the repository.
``client``, ``commands``, ``metrics`` and ``routes`` generate reference pages for ``make fix``. The site is built from
the committed pages, and imports nothing of Artemis.
"""
