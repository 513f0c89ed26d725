"""Generates the methods of the blocking client from the coroutines of the asyncio client. ``make fix`` runs it.

Editors and documentation generators read source code without running it, so a method that is made at import time has
no signature or docstring for them. Each blocking class therefore ends with ``MARKER``, followed by an ordinary method
for each public method of its asyncio counterpart. A method that the class defines above the marker is not generated.
"""

from __future__ import annotations

import ast
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

CLIENT = Path(__file__).resolve().parents[1] / "client"
MARKER = "    # The rest of this class is generated from {origin} by `make fix`. Do not edit it."

CLASSES = {
    "sync.py": {"ArtemisClient": ("operations.py", "ClientOperations")},
    "registration/registrations.py": {"Registration": ("registration/registrations.py", "AsyncRegistration")},
    "coordination/blocking.py": {
        "Session": ("coordination/locks.py", "AsyncSession"),
        "Lock": ("coordination/locks.py", "AsyncLock"),
        "Campaign": ("coordination/campaigns.py", "AsyncCampaign"),
        "Keys": ("coordination/keys.py", "AsyncKeys"),
    },
}
"""The blocking classes of each file, with the file and the name of their asyncio counterparts."""

BLOCKING_TYPES = {
    "AsyncIterator": "Iterator",
    "CampaignT": "Campaign",
    "KeysT": "Keys",
    "LockT": "Lock",
    "RegistrationT": "Registration",
    "SessionT": "Session",
}
"""The names that differ in the signature of a blocking method."""

SELF_TYPES = {"ClientOperations": "_Operations"}
"""For a generic counterpart, the alias in the blocking class's file that fills in its type parameters."""

Method = ast.FunctionDef | ast.AsyncFunctionDef


def find_class(source: str, name: str) -> ast.ClassDef:
    return next(node for node in ast.parse(source).body if isinstance(node, ast.ClassDef) and node.name == name)


def blocking_method(source: str, origin: str, method: Method) -> str:
    """Return the code of a method that runs ``method`` of the class ``origin`` with blocking IO."""
    if method.decorator_list or method.args.vararg or method.args.kwarg or not ast.get_docstring(method):
        raise ValueError(f"{origin}.{method.name} needs a docstring and named parameters, and cannot have a decorator")
    lines = source.splitlines(keepends=True)
    first_statement = method.body[0]
    docstring = "".join(lines[first_statement.lineno - 1 : first_statement.end_lineno])
    signature = "".join(lines[method.lineno - 1 : first_statement.lineno - 1]).replace("async def", "def", 1)
    signature = re.sub(r"\w+", lambda word: BLOCKING_TYPES.get(word[0], word[0]), signature)

    # The blocking class does not inherit from its counterpart. The cast is safe because they share a base class.
    arguments = [f"cast({SELF_TYPES.get(origin, origin)}, self)"]
    arguments += [each.arg for each in (*method.args.posonlyargs, *method.args.args) if each.arg != "self"]
    arguments += [f"{each.arg}={each.arg}" for each in method.args.kwonlyargs]
    runner = "iterate_sync" if "-> Iterator[" in signature else "run_sync"
    return f"\n{signature}{docstring}        return {runner}({origin}.{method.name}({', '.join(arguments)}))\n"


def global_names(source: str, file: str) -> Iterator[tuple[str, str]]:
    """Yield each global name of a file of the client, with a statement that imports it."""
    module = "artemis.client." + file.removesuffix(".py").replace("/", ".")
    for node in ast.parse(source).body:
        match node:
            case ast.ImportFrom():
                for alias in node.names:
                    yield alias.asname or alias.name, f"from {node.module} import {ast.unparse(alias)}\n"
            case ast.Import():
                for alias in node.names:
                    yield alias.asname or alias.name, f"import {ast.unparse(alias)}\n"
            case ast.ClassDef(name=name) | ast.Assign(targets=[ast.Name(id=name)]):
                yield name, f"from {module} import {name}\n"


def ruff(file: str, source: str, *arguments: str) -> str:
    command = [sys.executable, "-m", "ruff", *arguments, "--quiet", "--stdin-filename", str(CLIENT / file)]
    return subprocess.check_output(command, input=source, encoding="utf-8", cwd=CLIENT.parent)


def generate(file: str, source: str) -> str:
    """Return ``source``, the text of ``file``, with current methods and the imports that they need."""
    for name, (origin_file, origin) in CLASSES[file].items():
        origin_source = (CLIENT / origin_file).read_text("utf-8")
        lines = source.splitlines(keepends=True)
        marker_line = lines.index(MARKER.format(origin=origin) + "\n") + 1
        target = find_class(source, name)
        handwritten = {node.name for node in target.body if isinstance(node, Method) and node.lineno < marker_line}
        lines[marker_line : target.end_lineno] = [
            blocking_method(origin_source, origin, node)
            for node in find_class(origin_source, origin).body
            if isinstance(node, Method) and not node.name.startswith("_") and node.name not in handwritten
        ]

        # Signatures may use any global name of the counterpart's file. Ruff removes the unused imports.
        present = dict(global_names(source, file))
        imports = [statement for each, statement in global_names(origin_source, origin_file) if each not in present]
        lines.insert(lines.index("from __future__ import annotations\n") + 1, "".join(imports))
        source = "".join(lines)
    for rules in ("F401", "I"):  # in one pass, sorting would wrap the lines that are about to become short
        source = ruff(file, source, "check", "--select", rules, "--fix")
    return ruff(file, source, "format")


def main() -> None:
    for file in CLASSES:
        path = CLIENT / file
        path.write_text(generate(file, path.read_text("utf-8")), "utf-8")


if __name__ == "__main__":
    main()
