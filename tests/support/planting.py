"""Plants a bug by editing the source of one function, and checks that a planted bug still fits the source."""

import inspect
import textwrap
from contextlib import suppress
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


class CheckedPatch:
    """Wraps a ``pytest.MonkeyPatch``, and fails if a replaced function has gained or lost parameters.

    An outdated replacement would raise ``TypeError`` only when called, that is, only in a run of its checker.
    """

    def __init__(self, monkeypatch):
        self._monkeypatch = monkeypatch
        self.changes = 0

    def setattr(self, *arguments):
        if len(arguments) == 3:  # the other form names its target by a string
            target, name, replacement = arguments
            original = inspect.getattr_static(target, name, None)
            if inspect.isfunction(original) and inspect.isfunction(replacement):
                assert _can_stand_in(replacement, original), f"the parameters of {original.__qualname__} have changed"
        self._monkeypatch.setattr(*arguments)  # fails if the attribute is gone
        self.changes += 1

    def delattr(self, target, name):
        self._monkeypatch.delattr(target, name)
        self.changes += 1


def _can_stand_in(replacement, original):
    """Whether ``replacement`` accepts a call of ``original``: one with all arguments, or with the required ones."""
    parameters = list(inspect.signature(original).parameters.values())
    required = [each for each in parameters if each.default is each.empty]
    for passed in (parameters, required):
        positional = [None for each in passed if each.kind in (each.POSITIONAL_ONLY, each.POSITIONAL_OR_KEYWORD)]
        keywords = {each.name: None for each in passed if each.kind is each.KEYWORD_ONLY}
        with suppress(TypeError):
            inspect.signature(replacement).bind(*positional, **keywords)
            return True
    return False
