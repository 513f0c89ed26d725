"""Code that depends on internals of Python or of a library, or changes them, is confined to the files listed here.

Such code can break with any upgrade. The detectors read syntax only, so they find the usual spellings, and not a name
that is computed at run time.
"""

import ast
import re
from collections.abc import Iterator
from functools import cache

import pytest

from tests.support.syntax_trees import PRODUCT, Function, functions, name_of, nodes, parsed, sources

FRAMES = "frame inspection"
PATCH = "patch"
CLASS_SWAP = "class swap"
PARTIAL_OBJECT = "partly initialized object"
PRIVATE = "private API"
LOGGER = "foreign logger"

PERMITTED = {
    "artemis/errors.py": ({PARTIAL_OBJECT}, "unpickles errors whose constructors take more than the message"),
    "consensus/raft/__init__.py": ({PATCH}, "replaces PySyncObj's unused encryption module with a stub"),
    "consensus/raft/core.py": ({PRIVATE}, "guards PySyncObj's Raft by overriding its private methods"),
    "consensus/raft/syncobj.py": ({PATCH, PRIVATE}, "reads PySyncObj's state; injects journal, clock and randomness"),
    "api/programs/cli/commands/bridge.py": ({LOGGER}, "our own program; httpx would log every request"),
    "api/programs/cli/wrapper/helpers.py": ({PRIVATE}, "finds the interpreter outside the virtual environment"),
    "api/config/addresses.py": ({PARTIAL_OBJECT}, "a URL's host skips the stricter validation of listen addresses"),
    "api/http/requests.py": ({PRIVATE}, "an annotation: zlib's decompressor has no public type"),
    "api/jobs/checks/tls.py": ({PRIVATE}, "calls OpenSSL directly through pyOpenSSL's bindings"),
    "api/programs/kubernetes/cli.py": ({LOGGER}, "our own program; httpx would log every request"),
    "api/programs/kubernetes/connections.py": ({LOGGER}, "our own program; httpx2 would log every request"),
    "api/protocols/admin/status.py": ({FRAMES}, "the debug report shows where each task is suspended"),
    "api/protocols/artemis/management/routes.py": ({PARTIAL_OBJECT}, "its dialect needs no encoders of services"),
    "api/server/http_cycle.py": ({PRIVATE}, "extends uvicorn's request cycle and flow control"),
    "api/server/http_protocol.py": ({PRIVATE}, "adds limits and fair scheduling to uvicorn's HTTP protocol"),
    "api/server/logs.py": ({LOGGER}, "configures the logging of our own processes"),
    "api/server/slow_clients.py": ({PRIVATE}, "reads uvicorn's request cycle to find stalled clients"),
    "api/server/socket_protocol.py": ({PRIVATE}, "adapts uvicorn's WebSocket protocol to untrusted clients"),
    "api/server/stderr.py": ({PATCH}, "replaces sys.stderr with a stream that cannot block the node"),
    "client/adapters/gunicorn_master.py": ({PATCH}, "Gunicorn has no hook in the master's loop or before it stops"),
    "client/adapters/gunicorn_worker.py": ({PATCH}, "delays a worker's exit, reports readiness, wraps the application"),
    "client/adapters/httpx_library.py": ({CLASS_SWAP, PARTIAL_OBJECT}, "cheap request copies for httpx and httpx2"),
    "client/adapters/server_internals.py": ({FRAMES}, "ASGI does not say which server runs the application"),
    "client/adapters/uvicorn_server.py": ({FRAMES, PATCH, PRIVATE}, "uvicorn has no hook before it closes its port"),
    "client/aiohttp.py": ({CLASS_SWAP}, "rewrites Location in aiohttp's read-only response headers"),
    "client/connection/pool.py": ({LOGGER}, "httpx would log every heartbeat in the application's log"),
    "client/connection/sync_http.py": ({PRIVATE}, "needs a native socket, as gevent cannot create one during a fork"),
    "client/requests.py": ({CLASS_SWAP, PATCH}, "urllib3 has no hooks for connecting or for the end of a body"),
    "client/runtime/jobs.py": ({FRAMES}, "detects that a job has returned while its pool thread lives on"),
    "client/runtime/signals.py": ({FRAMES}, "tells a signal handler's exception from a network failure"),
}
"""Each file that may use tricks, with their kinds and the reason."""

INTERFACES = {
    *("ABC", "Generic", "Protocol", "asyncio.Protocol", "asyncio.SubprocessProtocol", "httpx.Auth", "httpx2.Auth"),
    *("httpx.BaseTransport", "httpx.AsyncBaseTransport", "httpx.SyncByteStream", "httpx.AsyncByteStream"),
    *("asyncio.BufferedProtocol", "httpcore.AnyIOBackend", "httpcore.AsyncNetworkStream", "ssl.SSLContext"),
    *("Collector", "Mapping"),
}
"""Base classes from outside the product that have no ``__init__`` to call."""

FRAME_ATTRIBUTE = re.compile(r"f_(back|locals|globals|code)|(cr|gi|ag|tb)_frame|cr_await|get_stack")
FRAME_FUNCTION = re.compile(
    r"sys\.(_getframe|_current_frames|settrace|setprofile)|traceback\.(walk|extract)_stack"
    r"|inspect\.(currentframe|stack|trace|get(outer|inner)frames|get(coroutine|generator)locals)"
)
PATCH_FUNCTION = re.compile(r"\b(mock|monkey)\.patch|^sys\.modules\.(setdefault|update|pop)")
PRIVATE_NAME = re.compile(r"_(?!_.*__$)\w+")
MANGLED_NAME = re.compile(r"_[A-Z][A-Za-z0-9]*__\w*")
DOCUMENTED_NAMES = {"_asdict", "_replace", "_fields", "_make", "_exit", "_thread", "_typeshed"}
"""Public in spite of the underscore: members of named tuples, ``os._exit``, and two modules."""
INTERNAL_MODULE = re.compile(r"(uvicorn|gunicorn|pysyncobj)\.[a-z_]+\.")
"""These libraries document only what their top-level package exports."""


def text_of(node: ast.AST) -> str:
    return node.value if isinstance(node, ast.Constant) and isinstance(node.value, str) else ""


def is_self(node: ast.AST) -> bool:
    return isinstance(node, ast.Name) and node.id in ("self", "cls")


def is_super(node: ast.AST) -> bool:
    return isinstance(node, ast.Call) and getattr(node.func, "id", "") == "super"


class Source:
    """A module, with aliases resolved, and with ``getattr`` and similar calls rewritten as attribute access."""

    def __init__(self, tree: ast.Module) -> None:
        self.tree = tree
        self.imports: dict[str, str] = {}
        """The dotted name behind each imported name."""
        self.imported_paths: list[str] = []
        self.attributes = nodes(tree, ast.Attribute)
        self.assignments = [(target, node.value) for node in nodes(tree, ast.Assign) for target in node.targets]
        self.assignments += [(node.target, node.value) for node in nodes(tree, ast.AnnAssign) if node.value]
        self._read_imports()
        self.calls = [(self.dotted(call.func), call) for call in nodes(tree, ast.Call)]
        self._read_access_by_name()
        self.functions = {function.name for function in functions(tree)}
        self.fields = {each.attr for each in self.attributes if isinstance(each.ctx, ast.Store) and is_self(each.value)}
        """The data attributes of the module's classes."""
        for definition in nodes(tree, ast.ClassDef):
            for statement in definition.body:
                targets = getattr(statement, "targets", [getattr(statement, "target", None)])
                self.fields.update(target.id for target in targets if isinstance(target, ast.Name))

    def _read_imports(self) -> None:
        for node in nodes(self.tree, ast.Import, ast.ImportFrom):
            for alias in node.names:
                if isinstance(node, ast.ImportFrom):
                    self.imported_paths.append(f"{node.module}.{alias.name}")
                    self.imports[alias.asname or alias.name] = f"{node.module}.{alias.name}"
                else:
                    self.imported_paths.append(f"{alias.name}.")
                    package = alias.name.partition(".")[0]
                    self.imports[alias.asname or package] = alias.name if alias.asname else package
        for target, value in self.assignments:
            if isinstance(target, ast.Name) and self.is_imported(value):
                self.imports.setdefault(target.id, self.dotted(value))

    def _read_access_by_name(self) -> None:
        contexts = {"getattr": ast.Load, "hasattr": ast.Load, "setattr": ast.Store, "delattr": ast.Del}
        for name, call in self.calls:
            context = contexts.get(name.rpartition(".")[2].strip("_"))
            if context and len(call.args) > 1:
                self.attributes.append(ast.Attribute(call.args[0], text_of(call.args[1]), context()))
                if context is ast.Store:
                    self.assignments.append((self.attributes[-1], call.args[-1]))
            elif name in ("operator.attrgetter", "operator.methodcaller") and call.args:
                self.attributes += [ast.Attribute(call, part, ast.Load()) for part in text_of(call.args[0]).split(".")]
            elif name in ("importlib.import_module", "__import__") and call.args:
                self.imported_paths.append(f"{text_of(call.args[0])}.")
        for node in nodes(self.tree, ast.Subscript):
            if owner := self.namespace_owner(node.value):
                self.attributes.append(ast.Attribute(owner, text_of(node.slice), node.ctx))

    def namespace_owner(self, node: ast.AST) -> ast.AST | None:
        """Return the ``x`` of ``vars(x)`` or ``x.__dict__``."""
        if isinstance(node, ast.Call) and self.dotted(node.func) == "vars" and node.args:
            return node.args[0]
        return node.value if isinstance(node, ast.Attribute) and node.attr == "__dict__" else None

    def dotted(self, node: ast.AST) -> str:
        """Return the full name of an expression such as ``alias.name``."""
        if isinstance(node, ast.Attribute):
            return f"{self.dotted(node.value)}.{node.attr}"
        return self.imports.get(node.id, node.id) if isinstance(node, ast.Name) else "?"

    def is_imported(self, node: ast.AST) -> bool:
        while isinstance(node, ast.Attribute):
            node = node.value
        if isinstance(node, ast.Subscript):
            return self.dotted(node.value) == "sys.modules"
        return isinstance(node, ast.Name) and node.id in self.imports

    def is_foreign(self, node: ast.AST) -> bool:
        return self.is_imported(node) and not self.dotted(node).startswith("artemis.")


@cache
def product() -> dict[str, Source]:
    return {name_of(path): Source(parsed(path)) for path in sources(*PRODUCT)}


@cache
def product_fields() -> set[str]:
    return {name for source in product().values() for name in source.fields}


@cache
def product_members() -> set[str]:
    return product_fields() | {name for source in product().values() for name in source.functions}


@cache
def interfaces() -> set[str]:
    """``INTERFACES``, and the product's classes that neither define nor inherit a constructor."""
    classes = [definition for source in product().values() for definition in nodes(source.tree, ast.ClassDef)]
    candidates = [(definition.name, base_names(definition)) for definition in classes if not constructor_of(definition)]
    found = set(INTERFACES)
    while added := {name for name, bases in candidates if bases <= found} - found:
        found |= added
    return found


def constructor_of(definition: ast.ClassDef) -> Function | None:
    """Return the class's own ``__init__``, unless its body is only a docstring."""
    for each in definition.body:
        if isinstance(each, Function) and each.name == "__init__":
            return None if len(each.body) == 1 and ast.get_docstring(each) else each
    return None


def base_names(definition: ast.ClassDef) -> set[str]:
    return {ast.unparse(base).partition("[")[0] for base in definition.bases}


def frame_inspections(source: Source) -> Iterator[ast.AST]:
    yield from (node for node in source.attributes if FRAME_ATTRIBUTE.fullmatch(node.attr))
    yield from (call for name, call in source.calls if FRAME_FUNCTION.fullmatch(name))


def patches(source: Source) -> Iterator[ast.AST]:
    """Changes to an imported module or class, and methods of another object that are replaced or wrapped."""
    for node in source.attributes:
        if not isinstance(node.ctx, ast.Load) and source.is_imported(node.value):
            yield node
        if node.attr in ("update", "setdefault") and source.namespace_owner(node.value):
            yield node
    yield from (call for name, call in source.calls if PATCH_FUNCTION.search(name))
    called = {name for name, _ in source.calls}
    saved = {getattr(value, "attr", None) for target, value in source.assignments if source.dotted(target) in called}
    for target, value in source.assignments:
        if isinstance(target, ast.Subscript):
            if source.dotted(target.value) == "sys.modules" or source.namespace_owner(target.value):
                yield target
        elif isinstance(target, ast.Attribute) and not is_self(target.value):
            # A function in a field of our own classes is a callback, unless the former value is saved and called.
            is_method = target.attr not in product_fields() or target.attr in saved
            if is_method and (is_function(source, value) or wraps(source, value, target)):
                yield target


def wraps(source: Source, value: ast.AST, target: ast.Attribute) -> bool:
    """Whether ``value`` passes ``target`` to a class, or to a function that the module defines or imports."""
    if not isinstance(value, ast.Call) or source.dotted(target) not in map(source.dotted, value.args):
        return False
    return is_function(source, value.func) or source.is_imported(value.func) or source.dotted(value.func)[0].isupper()


def is_function(source: Source, node: ast.AST) -> bool:
    if isinstance(node, ast.Call):
        return source.dotted(node.func) in ("functools.partial", "types.MethodType")
    return isinstance(node, ast.Lambda) or source.dotted(node).removeprefix("self.") in source.functions


def class_swaps(source: Source) -> Iterator[ast.AST]:
    """Changes of an object's class or of a class's bases, and classes whose bases are chosen at run time."""
    for node in source.attributes:
        if node.attr in ("__class__", "__bases__") and isinstance(node.ctx, ast.Store):
            yield node
    yield from (call for name, call in source.calls if name in ("type", "types.new_class") and len(call.args) > 1)


def partial_objects(source: Source) -> Iterator[ast.AST | str]:
    """Objects that skip a constructor or lose an attribute."""
    for node in source.attributes:
        if isinstance(node.ctx, ast.Del) or (node.attr == "__new__" and not is_super(node.value)):
            yield node
    for definition in nodes(source.tree, ast.ClassDef):
        constructor = constructor_of(definition)
        needs_call = constructor and base_names(definition) - interfaces()
        if needs_call and not any(node.attr == "__init__" for node in nodes(constructor, ast.Attribute)):
            yield f"{definition.name}.__init__"


def is_private(name: str) -> bool:
    return bool(PRIVATE_NAME.fullmatch(name)) and name not in DOCUMENTED_NAMES


def private_apis(source: Source) -> Iterator[ast.AST | str]:
    """Private modules, names and members that the module neither defines nor inherits from the product."""
    for path in source.imported_paths:
        if INTERNAL_MODULE.match(path) or any(map(is_private, path.split("."))):
            yield path
    names = [*source.functions, *source.fields, *map(text_of, nodes(source.tree, ast.Constant))]
    yield from filter(MANGLED_NAME.fullmatch, names)
    own = source.fields | source.functions
    for node in source.attributes:
        if is_private(node.attr):
            is_inherited = (is_self(node.value) or is_super(node.value)) and node.attr in product_members()
            if MANGLED_NAME.match(node.attr) or source.is_foreign(node.value) or not (node.attr in own or is_inherited):
                yield node
    for definition in nodes(source.tree, ast.ClassDef):
        if definition.bases and all(map(source.is_foreign, definition.bases)):
            yield from (
                node for node in nodes(definition, ast.Attribute) if is_super(node.value) and is_private(node.attr)
            )


def foreign_loggers(source: Source) -> Iterator[ast.AST]:
    """Access to the root logger or to a library's logger, and changes to the logging of the whole process."""
    for name, call in source.calls:
        if name == "logging.getLogger":
            arguments = [*call.args, *(keyword.value for keyword in call.keywords)]
            if not arguments or not re.match(r"__name__|f?'artemis\b", ast.unparse(arguments[0])):
                yield call
        elif re.match(r"logging\.(root\.|config\.|basicConfig|disable|setLog)", name):
            yield call


DETECTORS = {
    FRAMES: frame_inspections,
    PATCH: patches,
    CLASS_SWAP: class_swaps,
    PARTIAL_OBJECT: partial_objects,
    PRIVATE: private_apis,
    LOGGER: foreign_loggers,
}


def interpreter_tricks(source: Source) -> dict[str, list[str]]:
    """Return the code of each trick in a module, by kind."""
    tricks = {}
    for kind, detect in DETECTORS.items():
        if found := {each if isinstance(each, str) else ast.unparse(each) for each in detect(source)}:
            tricks[kind] = sorted(found)
    return tricks


def test_exactly_the_listed_files_use_tricks() -> None:
    found = {(name, kind): code for name, each in product().items() for kind, code in interpreter_tricks(each).items()}
    permitted = {(name, kind) for name, (kinds, _) in PERMITTED.items() for kind in kinds}
    assert not {key: code for key, code in found.items() if key not in permitted}, "avoid it, or list it in PERMITTED"
    assert not permitted - found.keys(), "permitted, but no longer there"
    assert all(kinds and reason for kinds, reason in PERMITTED.values())


TRICKS = {
    FRAMES: [
        "import sys as system; system._getframe(1)",
        "from inspect import stack as callers; callers()",
        "import inspect; here = inspect.currentframe; here()",
        "getattr(coroutine, 'cr_frame', None)",
        "error.__traceback__.tb_frame",
    ],
    PATCH: [
        "import socket as sockets; sockets.getaddrinfo = other",
        "from uvicorn import Server; setattr(Server, name, other)",
        "import httpx; kind = httpx.Client; kind.send = other",
        "import sys; sys.modules['ssl'] = other",
        "import sys; sys.modules['ssl'].SSLContext = other",
        "def tick(self): self.server.main_loop = self.tick",
        "setattr(worker, 'handle_quit', lambda: None)",
        "import sys; sys.modules.setdefault('ssl', other)",
        "original = arbiter.stop; arbiter.stop = lambda: original()",
        "worker.wsgi = Guard(worker.wsgi)",
        "vars(worker).update(run=other)",
        "worker.__dict__['run'] = other",
        "from unittest.mock import patch; patch.object(worker, 'run')",
    ],
    CLASS_SWAP: [
        "cycle.__class__ = Other",
        "object.__setattr__(cycle, '__class__', Other)",
        "Cycle.__bases__ += (Other,)",
        "type('Cycle', (Mixin, base), {})",
    ],
    PARTIAL_OBJECT: [
        "del self.parser",
        "delattr(cycle, 'parser')",
        "object.__new__(Request)",
        "class Whole(Cycle):\n    def __init__(self): self.body = b''",
    ],
    PRIVATE: [
        "awaited._asyncio_future_blocking = False",
        "asyncio.tasks._enter_task(loop, task)",
        "from asyncio.tasks import _current_tasks as tasks",
        "from httpx._utils import URLPattern",
        "import _asyncio",
        "from importlib import import_module; import_module('httpx._utils')",
        "from uvicorn.protocols.http import flow_control",
        "getattr(server, '_captured_signals', ())",
        "vars(server)['_captured_signals']",
        "from operator import attrgetter; attrgetter('server._captured_signals')",
        "self._SyncObj__raftCommitIndex = 1",
        "def _SyncObj__onBecomeLeader(self): ...",
        "getattr(self, f'_SyncObj__{name}')",
        "self._member_of_a_library()",
        "import library\nclass Own(library.Base):\n    def _send(self): super()._send()",
    ],
    LOGGER: [
        "import logging; logging.getLogger('httpx').addFilter(keep)",
        "from logging import getLogger as get; theirs = get(name='httpx')",
        "import logging; logging.getLogger().setLevel(10)",
        "import logging; logging.root.addHandler(handler)",
    ],
}
ORDINARY_CODE = {
    FRAMES: ["import inspect; inspect.signature(function)", "def handle(number, frame): stack()"],
    PATCH: ["self.callback = lambda: None", "job.due = max(job.due, 1)", "import os; os.environ['A'] = 'b'"],
    CLASS_SWAP: ["name = error.__class__.__name__", "type(error)(text)"],
    PARTIAL_OBJECT: [
        "del self.items[0]",
        "class Whole(Cycle):\n    def __init__(self): super().__init__()",
        "class Box(Generic[T]):\n    def __init__(self): ...",
    ],
    PRIVATE: ["from __future__ import annotations", "self._size = other._size", "row._asdict()", "import uvicorn"],
    LOGGER: ["import logging; logging.getLogger(__name__)", "import logging; logging.getLogger('artemis.client')"],
}


@pytest.mark.parametrize(("kind", "code"), [(kind, code) for kind in DETECTORS for code in TRICKS[kind]])
def test_a_trick_is_seen(kind: str, code: str) -> None:
    assert kind in interpreter_tricks(Source(ast.parse(code)))


@pytest.mark.parametrize("code", [code for kind in DETECTORS for code in ORDINARY_CODE[kind]])
def test_ordinary_code_is_no_trick(code: str) -> None:
    assert not interpreter_tricks(Source(ast.parse(code)))
