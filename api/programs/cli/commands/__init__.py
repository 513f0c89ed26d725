"""The subcommands of ``artemis``, one module for each topic. ``artemis.api.programs.cli.tools`` lists them.

Commands that need several modules have a package beside this one: ``apply``, ``convert`` and ``xds``.
"""
