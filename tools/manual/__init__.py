"""``make docs``: the manual as a web site that needs no network and no server.

Sphinx builds it. Its parser MyST follows CommonMark, so the pages read the same as in the repository.
"""
