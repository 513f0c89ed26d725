"""Print the declared public surface of the Artemis in this interpreter, as a JSON list of facts.

Runs under the interpreter of each release, so it uses only the standard library, ``artemis.client`` and the console
scripts. Facts are phrased so that a compatible change only adds facts.
"""

import contextlib
import dis
import importlib
import inspect
import io
import json
import re
import sys
from importlib.metadata import entry_points

DOCUMENTED_MODULES = {
    "artemis.client.asgi": ["register", "lifespan"],
    "artemis.client.gunicorn": ["register"],
    "artemis.client.testing": ["registry", "MemoryRegistry"],
}
CREATED_BY_THE_CLIENT = {"Registration", "AsyncRegistration", "ServiceView"}
"""Classes whose constructors are internal."""


def signature_facts(name, function):
    try:
        parameters = inspect.signature(function).parameters.values()
    except (TypeError, ValueError):
        return
    yield f"callable {name}"
    yield f"client {name} is {'async' if inspect.iscoroutinefunction(function) else 'sync'}"
    for position, parameter in enumerate(each for each in parameters if each.name != "self"):
        if parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD):
            yield f"client {name} takes {parameter.kind.description} arguments"
            continue
        if parameter.kind != parameter.KEYWORD_ONLY:
            yield f"client {name} takes {parameter.name} at position {position}"
        if parameter.kind != parameter.POSITIONAL_ONLY:
            yield f"client {name} takes {parameter.name}="
        if parameter.default is parameter.empty:
            yield f"required {name} {parameter.name}"


def attributes(cls):
    """Return the names that a class declares or its constructor assigns, with those of its bases in Artemis."""
    names = set()
    for base in cls.__mro__:
        if base.__module__.startswith("artemis"):
            names |= {*vars(base), *inspect.get_annotations(base)}
            if inspect.isfunction(constructor := vars(base).get("__init__")):
                names |= {step.argval for step in dis.get_instructions(constructor) if step.opname == "STORE_ATTR"}
    protocols = {"__enter__", "__aenter__", "__iter__", "__aiter__", "__len__", "__getitem__"}
    return {name for name in names if not name.startswith("_") or name in protocols}


def class_facts(name, cls, exported):
    if name not in CREATED_BY_THE_CLIENT:
        yield from signature_facts(name, cls)
    for base in cls.__mro__[1:]:
        if base.__name__ in exported or base.__module__ == "builtins":
            yield f"client {name} is a {base.__name__}"
    for attribute in attributes(cls):
        yield f"client {name}.{attribute}"
        if inspect.isroutine(member := getattr(cls, attribute, None)) and not attribute.startswith("_"):
            yield from signature_facts(f"{name}.{attribute}", member)


def client_facts():
    client = importlib.import_module("artemis.client")
    for module_name, names in {"artemis.client": client.__all__, **DOCUMENTED_MODULES}.items():
        try:
            module = importlib.import_module(module_name)
        except ModuleNotFoundError:
            continue
        for name in filter(lambda name: hasattr(module, name), names):
            value = getattr(module, name)
            label = f"{module_name}.{name}".removeprefix("artemis.client.")
            yield f"client {label}"
            if inspect.isclass(value):
                yield from class_facts(label, value, client.__all__)
            elif inspect.isfunction(value):
                yield from signature_facts(label, value)


def run(program, *arguments):
    """Call a console script in this process, which is much faster than starting it. Returns exit code and output."""
    sys.argv = [program, *arguments]
    with contextlib.redirect_stdout(io.StringIO()) as output:
        try:
            code = entry_points(group="console_scripts")[program].load()()
        except SystemExit as exc:
            code = exc.code
    return code or 0, output.getvalue()


def command_facts(*command, inherited=()):
    """Yield the facts of a command and its subcommands, which accept the ``inherited`` flags of their parents."""
    code, text = run(*command, "--help")
    name = " ".join(command)
    if code != 0:
        return
    yield f"command {name}"
    all_flags = list(inherited)
    for option in re.findall(r"^  (-\S.*?)(?:  |$)", text, re.MULTILINE):
        flags = re.findall(r"(?<![\w-])--?[a-z][\w-]*", option)
        all_flags += flags
        for choices in re.findall(r"\[([\w|-]+)\]", option):
            yield from (f"flag {name} {flags[-1]} {choice}" for choice in choices.split("|"))
    yield from (f"flag {name} {flag}" for flag in all_flags)
    yield from (f"variable {name} {variable}" for variable in re.findall(r"\bARTEMIS_[A-Z_0-9]+", text))
    if "COMMAND [ARGS]" in text.partition("\n\n")[0]:
        for section in re.findall(r"^\w[\w ]*:\n((?:  .*\n)+)", text, re.MULTILINE):
            for subcommand in re.findall(r"^  ([a-z][\w-]*)(?:  |$)", section, re.MULTILINE):
                yield from command_facts(*command, subcommand, inherited=all_flags)


def setting_facts():
    """Return the keys of the configuration file."""
    with contextlib.redirect_stderr(io.StringIO()):
        _, text = run("artemis", "config", "print")
    return [f"setting {key}" for key in re.findall(r"^(?:# *)?\[?([a-z_0-9]+)\b", text, re.MULTILINE)]


if __name__ == "__main__":
    facts = {*client_facts(), *command_facts("artemis"), *command_facts("artemis-node"), *setting_facts()}
    json.dump(sorted(facts), sys.stdout)
