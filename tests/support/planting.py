"""Plants a bug by editing the source of one function."""

import inspect
import textwrap
from importlib import import_module


def plant(monkeypatch, name, old, new):
    """Replace ``old`` by ``new`` in the function ``name``, which is ``module:qualified.name`` below ``artemis``."""
    module_name, _, path = name.partition(":")
    function = module = import_module(f"artemis.{module_name}")
    for part in path.split("."):
        function = getattr(function, part)
    source = textwrap.dedent(inspect.getsource(function))
    assert source.count(old) == 1, f"{name} has changed"
    defined = {}
    exec("from __future__ import annotations\n" + source.replace(old, new), vars(module), defined)
    monkeypatch.setattr(function, "__code__", defined[function.__name__].__code__)
