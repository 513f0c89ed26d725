"""Properties of the code itself: which way imports go, and who may catch everything.

Each rule has a test that it can fail. An exception to a rule is named here with its reason, so that a new one is a
decision and not an accident.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.paths import ROOT
from tests.support.syntax_trees import (
    API,
    CLIENT,
    CONSENSUS,
    DOMAIN,
    PRODUCT,
    Function,
    functions,
    name_of,
    nodes,
    parsed,
    sources,
)

SERVICE, PROTOCOLS, PROGRAMS, NODE = (f"{API}/{name}" for name in ("service", "protocols", "programs", "node"))
TOOLS = ("jepsen-lite", "benchmarks")

DOMAIN_LIBRARY = {
    "__future__",
    "array",
    "bisect",
    "collections",
    "contextlib",
    "dataclasses",
    "enum",
    "functools",
    "hashlib",
    "heapq",
    "ipaddress",
    "itertools",
    "json",
    "math",
    "msgspec",
    "operator",
    "struct",
    "types",
    "typing",
    "zlib",
}
"""All that the domain may import from outside: nothing that knows a clock, chance, a thread, a file or a socket."""

ARROWS = {
    DOMAIN: {DOMAIN},
    CONSENSUS: {DOMAIN, CONSENSUS},
    API: {DOMAIN, CONSENSUS, API},
    CLIENT: {
        CLIENT,
        "artemis.common.backoff",
        "artemis.common.overrides",
        "artemis.errors",
        "artemis.model",
        "artemis.regions.ids",
        "artemis.common.text",
        "artemis.common.text_files",
        "artemis.traffic.weights",
        "artemis.catalog.worker_ids",
    },
}
"""What each folder may import of this package."""

ABOVE_ALL = {
    "client/testing.py": "a registry and its client in one process; needs the extra testing",
}
"""Files that may import everything, and why."""
USERS_OF_THE_TEST_REGISTRY = {"client/adapters/process_registry.py", "client/pytest_plugin.py"}
"""The only files with an import statement for a file of ``ABOVE_ALL`` or of this set."""

LAYERS = {
    DOMAIN: (
        "cluster.backup",
        "cluster.settings cluster.upgrade_hold snapshot",
        "registry leases.evidence",
        "state commands",
        "transactions history",
        "parts",
        "keys.versions",
        "apply outages",
        "teams",
        "keys",
        "coordination",
        "regions",
        "consul",
        "checks",
        "traffic",
        "access cluster deduplication",
        "catalog",
        "leases changes traffic.routes",
        "access.attribution",
        "part traffic.model checks.definitions",
        "teams.accounts",
        "teams.model",
        "regions.ids catalog.machines catalog.worker_ids traffic.weights",
        "model outcomes",
        "common",
        "errors formats",
        "access.actor",
    ),
    CONSENSUS: (
        "node",
        "engine queries",
        "readiness",
        "dispatch applier",
        "member_changes joins",
        "leadership membership",
        "bootstrap snapshotting reads proposals reachability succession",
        "pace",
        "response_times",
        "format_gate",
        "digests rollback_detection identities backpressure",
        "applied_state raft",
        "durability",
        "storage transport timer",
        "environment",
        "messages status settings deadline lease_clock tls",
        "members",
        "credentials",
    ),
    API: (
        "programs",
        "node",
        "console",
        "protocols.openapi",
        "protocols",
        "http jobs",
        "server",
        "service",
        "common load",
        "config",
    ),
    PROGRAMS: ("cli", "bridge kubernetes", "mirror", "repeatable_options yaml_loader"),
    NODE: ("process", "reload service_status", "workers", "app", "metrics metric_totals"),
    PROTOCOLS: (
        "openapi",
        "admin artemis consul coordination dns eureka views watch xds",
        "components",
        "common",
        "dialects",
    ),
    SERVICE: (
        "layer",
        "apply instances mirror",
        "reports",
        "consul eureka outages",
        "history keys traffic",
        "checks coordination",
        "access.admin cluster regions registration teams",
        "discovery writes",
        "context findings validation",
        "access sorting spelling",
        "clock pacing placement slicing waiters",
        "bounded_cache crashes event_filters operations replicated_registry work",
    ),
    CLIENT: (
        "pytest_plugin",
        "asgi gunicorn",
        "__init__",
        "adapters.memory_clients",
        "adapters.process_registry",
        "aiohttp exits requests testing transports",
        "adapters",
        "aio sync",
        "operations",
        "base",
        "parts",
        "coordination",
        "discovery environment registration traffic",
        "contexts",
        "connection",
        "runtime",
        "cache_files checks errors local_instances results",
        "error_messages variables",
    ),
}
"""Files and packages of each folder from top to bottom. One may import those below it, and nothing beside or above.

A dotted name gives one file another layer than the rest of its package. ``__init__`` stands for what a folder exports.
"""

BROAD_EXCEPTS = {
    "api/jobs/supervisor.py:_run_once": "it is logged, and no error may leave a child process down for good",
    "api/service/discovery/filters.py:installed": "a user's filter may raise anything, and the node must start",
    "api/service/history/recorder.py:_guarded_round": "no failure of the history may reach the registry",
    "api/service/history/recorder.py:_on_applied": "an exception in a listener would stop the node",
    "api/service/history/recorder.py:read": "a read of the history falls back to the replicated state",
    "api/service/history/threads.py:_complete": "the border of a thread: the caller gets the exception",
    "api/load/queue.py:metered": "passes everything on to the coroutine that it wraps, as yield from does",
    "api/node/workers/channel.py:_on_call": "the border of a process: one failed request must not end a worker",
    "client/adapters/gunicorn_worker.py:_prepare_application": "a URLconf may raise anything, and --reload survives it",
    "client/discovery/followed.py:_read": "a user's transport may raise anything, and the background watch tries again",
    "client/runtime/base.py:attempt": "a user's transport or callback may raise anything, and no task may end for it",
    "consensus/storage/disk.py:run": "the border of the disk thread: the engine's thread gets the exception",
    "consensus/engine.py:_guarded": "the border of the core: what escapes it stops the node",
}
"""Where everything is caught and not raised again, as ``path:function``, and why."""


CACHES = {
    "api/protocols/views/service_metrics.py:_shown_states": "1,024 tuples of seven numbers",
    "api/service/history/conversion.py:_instance_flags": "32 combinations of five flags",
    "artemis/catalog/machines.py:origin_of": "1,024 addresses",
    "api/service/registration/input_warnings.py:likely_field": "256 names of at most 64 characters",
    "api/service/access/authenticator.py:__init__": "4,096 addresses",
    "api/common/access/jwt_format.py:public_key": "1,024 keys of at most 2 kB",
    "api/service/access/admin/provider.py:tls_context": "100 CA files of at most 64 KiB",
    "api/jobs/checks/connections.py:__init__": "50,000 addresses",
    "api/load/limits.py:__init__": "4,096 addresses",
    "api/http/cache.py:cached_header_test": "does not keep long headers",
    "api/config/machine.py:this_machine": "one value",
    "api/config/table.py:_fields": "by class",
    "api/config/table.py:settings": "one value",
    "api/common/text.py:camel": "by names in the code",
    "api/protocols/dialects/snake.py:snake": "by names in the code",
    "api/protocols/dns/access.py:__init__": "4,096 addresses",
    "api/protocols/openapi/schemas.py:response_of": "by class",
    "api/load/queue.py:__init__": "4,096 addresses",
    "api/protocols/artemis/status/lease_report.py:_second": "4,096 numbers",
    "client/aiohttp.py:_connect_timeout": "64 timeouts",
    "client/adapters/httpx_library.py:library_of": "by class",
    "client/adapters/process_registry.py:_registry_of": "one value for each process",
    "client/aiohttp.py:_least": "64 timeouts",
    "client/aiohttp.py:_with_writable_headers": "by class",
    "client/requests.py:_extend_connection_class": "by class",
    "client/requests.py:_service_id_of": "4,096 host names",
    "client/adapters/service_calls.py:service_id_of": "4,096 host names",
    "client/adapters/service_calls.py:_parse_endpoint": "4,096 URLs of registered instances",
    "artemis/common/lower_case.py:_later": "one value",
}
"""Functions that remember their results, as ``path:function``, and why requests cannot fill the memory with them."""


def imports(tree: ast.AST) -> Iterator[str]:
    """Full names of imported modules. Of ``from a import b`` both ``a`` and ``a.b``, which may be a module."""
    for node in nodes(tree, ast.Import, ast.ImportFrom):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            yield ("." * node.level) + (node.module or "")
            if node.module == "artemis":
                yield from (f"artemis.{alias.name}" for alias in node.names)


def room_of(module: str) -> str:
    """``artemis.consensus.raft.core`` is in ``consensus``, ``artemis.model`` in ``artemis``."""
    parts = module.split(".")
    return parts[1] if len(parts) > 1 and parts[1] in (CONSENSUS, API, CLIENT) else DOMAIN


def wrong_arrows(folder: str, tree: ast.AST) -> list[str]:
    """Imports of our own modules that go the wrong way. Relative imports hide the way and are wrong too."""
    allowed = ARROWS[folder]
    return [
        module
        for module in imports(tree)
        if module.startswith(".")
        or (module.startswith("artemis.") and room_of(module) not in allowed and module not in allowed)
    ]


def entry_of(folder: str, module: str) -> str:
    """The most specific name in ``LAYERS`` that contains ``module``, which is given relative to ``folder``."""
    names = [name for layer in LAYERS[folder] for name in layer.split() if f"{module}.".startswith(f"{name}.")]
    return max(names, key=len, default=module.split(".")[0])


def entry_of_path(folder: str, path: Path) -> str:
    return entry_of(folder, ".".join(path.relative_to(ROOT / folder).with_suffix("").parts))


def is_module(folder: str, name: str) -> bool:
    return (ROOT / folder / name).is_dir() or (ROOT / folder / f"{name}.py").exists()


def entries(tree: ast.AST, folder: str) -> Iterator[str]:
    """The files and packages at the top of ``folder`` that ``tree`` imports."""
    prefix = DOMAIN if folder == DOMAIN else f"{DOMAIN}.{folder.replace('/', '.')}"
    for node in nodes(tree, ast.Import, ast.ImportFrom):
        if isinstance(node, ast.ImportFrom) and node.module == prefix:
            yield from (alias.name if is_module(folder, alias.name) else "__init__" for alias in node.names)
        elif isinstance(node, ast.Import):
            modules = [alias.name for alias in node.names if alias.name.startswith(f"{prefix}.")]
            yield from (entry_of(folder, module.removeprefix(f"{prefix}.")) for module in modules)
        elif isinstance(node, ast.ImportFrom) and (node.module or "").startswith(f"{prefix}."):
            module = (node.module or "").removeprefix(f"{prefix}.")
            yield from (entry_of(folder, f"{module}.{alias.name}") for alias in node.names)


def wrong_layers(folder: str, entry: str, tree: ast.AST) -> list[str]:
    """What ``entry`` imports from its own layer or from above."""
    depth = {name: number for number, layer in enumerate(LAYERS[folder]) for name in layer.split()}
    others = set(entries(tree, folder)) - {entry}
    return sorted(other for other in others if depth.get(other, 0) <= depth.get(entry, 0))


def foreign_to_domain(tree: ast.AST) -> list[str]:
    return [module for module in imports(tree) if module.split(".")[0] not in DOMAIN_LIBRARY | {"artemis"}]


def is_broad(caught: ast.expr | None) -> bool:
    """``except:``, ``except Exception``, ``except BaseException``, also inside a tuple."""
    if caught is None:
        return True
    if isinstance(caught, ast.Tuple):
        return any(map(is_broad, caught.elts))
    return isinstance(caught, ast.Name) and caught.id in ("Exception", "BaseException")


def is_call_of(node: ast.AST, *names: str) -> bool:
    """``name(...)`` or ``anything.name(...)``."""
    if not isinstance(node, ast.Call):
        return False
    called = node.func
    return (isinstance(called, ast.Name) and called.id in names) or (
        isinstance(called, ast.Attribute) and called.attr in names
    )


def broad_excepts(tree: ast.AST, function: str = "<module>") -> Iterator[str]:
    """Names of functions that catch everything and do not end the handler by raising."""
    for node in ast.iter_child_nodes(tree):
        inner = node.name if isinstance(node, Function) else function
        if isinstance(node, ast.ExceptHandler) and is_broad(node.type) and not isinstance(node.body[-1], ast.Raise):
            yield function
        if isinstance(node, ast.Call) and is_call_of(node, "suppress"):
            yield from (function for argument in node.args if is_broad(argument))
        yield from broad_excepts(node, inner)


MARKER = re.compile(r"\b(" + "|".join(("TO" + "DO", "FIX" + "ME", "X" + "XX", "HA" + "CK")) + r")\b")


@pytest.mark.parametrize("folder", PRODUCT)
def test_imports_go_one_way(folder: str) -> None:
    wrong = {name_of(path): found for path in sources(folder) if (found := wrong_arrows(folder, parsed(path)))}
    for name in [name for name in wrong if name.startswith(f"{PROGRAMS}/")]:  # they reach a node through the client
        if all(room_of(module) == CLIENT for module in wrong[name]):
            del wrong[name]
    assert wrong.keys() == {name for name in ABOVE_ALL if name.startswith(f"{folder}/")}
    modules = {
        f"artemis.{name.removesuffix('.py').replace('/', '.')}" for name in {*ABOVE_ALL, *USERS_OF_THE_TEST_REGISTRY}
    }
    users = {name_of(path) for path in sources(folder) if modules & set(imports(parsed(path)))}
    assert users <= USERS_OF_THE_TEST_REGISTRY


@pytest.mark.parametrize("folder", LAYERS)
def test_imports_go_downwards(folder: str) -> None:
    wrong = {}
    for path in sources(folder):
        entry = entry_of_path(folder, path)
        if (entry != "__init__" or entry in LAYERS[folder]) and (found := wrong_layers(folder, entry, parsed(path))):
            wrong[name_of(path)] = found
    assert not wrong


@pytest.mark.parametrize("folder", LAYERS)
def test_every_file_and_package_has_a_layer(folder: str) -> None:
    there = {entry_of_path(folder, path) for path in sources(folder)}
    assert there - {"__init__"} == {name for layer in LAYERS[folder] for name in layer.split()} - {"__init__"}


def test_a_folder_of_the_service_layer_is_one_layer() -> None:
    dotted = [name for layer in LAYERS[SERVICE] for name in layer.split() if "." in name]
    assert all((ROOT / SERVICE / name.replace(".", "/")).is_dir() for name in dotted)


def test_programs_do_not_import_the_service_layer() -> None:
    assert not [name_of(path) for path in sources(PROGRAMS) if "service" in entries(parsed(path), API)]


def foreign_private_members(tree: ast.AST) -> list[str]:
    """Private attributes of other objects that this module does not define."""
    attributes = [node for node in nodes(tree, ast.Attribute) if re.match(r"_[a-z]", node.attr)]
    own = {node.attr for node in attributes if isinstance(node.ctx, ast.Store) and ast.unparse(node.value) == "self"}
    own |= {function.name for function in functions(tree)}
    return [
        ast.unparse(node)
        for node in attributes
        if node.attr not in own and ast.unparse(node.value) not in ("self", "cls", "super()")
    ]


def test_no_module_of_the_client_uses_the_private_members_of_another() -> None:
    paths = sources(CLIENT)
    assert not {name_of(path): found for path in paths if (found := foreign_private_members(parsed(path)))}
    assert foreign_private_members(ast.parse("self._client._lock")) == ["self._client._lock"]


def test_the_domain_imports_nothing_that_could_differ_between_nodes() -> None:
    wrong = {name_of(path): found for path in sources(DOMAIN) if (found := foreign_to_domain(parsed(path)))}
    assert not wrong


WIRE_MODULES = (
    *("http", "json", "orjson", "starlette", "uvicorn", "websockets", "xml"),
    *("artemis.api.http", "artemis.api.protocols", "artemis.api.server"),
)
SERVICE_MAY_IMPORT = {
    "artemis.api.load.limits": "the memory limit and client addresses, which have no HTTP in them",
    "api/service/access/audit.py:orjson": "the format of its log file",
    "api/service/access/jwts.py:orjson": "the format of a JWT, which is the same in all protocols",
    "api/common/access/jwks.py:orjson": "the format of signing keys",
    "api/service/access/admin/provider.py:orjson": "the node is the client of an identity provider",
    "api/service/access/admin/provider.py:http": "the node is the client of an identity provider",
}


def test_the_service_layer_knows_no_wire_format() -> None:
    wrong = [
        f"{name_of(path)}:{module}"
        for path in sources("api/service")
        for module in imports(parsed(path))
        if f"{module}.".startswith(tuple(f"{name}." for name in WIRE_MODULES))
        and not SERVICE_MAY_IMPORT.keys() & {module, f"{name_of(path)}:{module}"}
    ]
    assert not wrong


def test_protocols_reach_consensus_only_through_the_service_layer() -> None:
    wrong = [
        f"{name_of(path)}:{node.lineno}"
        for path in sources("api/protocols")
        for node in nodes(parsed(path), ast.Call)
        if is_call_of(node, "propose", "barrier", "read_barrier", "applied")
        or (is_call_of(node, "change_members") and not ast.unparse(node.func).endswith(".cluster.change_members"))
    ]
    assert not wrong


def registry_reads(tree: ast.AST) -> list[int]:
    """The lines that take the registry from a node, or import its class."""
    return [
        node.lineno
        for node in ast.walk(tree)
        if (isinstance(node, ast.Attribute) and node.attr == "registry")
        or (isinstance(node, ast.Import | ast.ImportFrom) and "artemis.registry" in imports(node))
    ]


def test_protocols_read_the_registry_only_through_the_service_layer() -> None:
    wrong = {name_of(path): found for path in sources("api/protocols") if (found := registry_reads(parsed(path)))}
    assert not wrong


@pytest.mark.parametrize(
    "line",
    ["deps.node.registry.service(name)", "from artemis.registry import Registry", "from artemis import registry"],
)
def test_a_read_of_the_registry_is_seen(line: str) -> None:
    assert registry_reads(ast.parse(line)) == [1]


def test_only_consensus_imports_pysyncobj() -> None:
    others = [folder for folder in (*PRODUCT, *TOOLS) if folder != CONSENSUS]
    wrong = [
        name_of(path)
        for path in sources(*others)
        if "pysyncobj" in path.read_text("utf-8")
        for module in imports(parsed(path))
        if module.split(".")[0] == "pysyncobj"
    ]
    assert not wrong


def test_only_the_server_imports_uvicorn() -> None:
    importers = {
        path.parent.relative_to(ROOT).as_posix()
        for path in sources(*PRODUCT)
        if any(module.split(".")[0] == "uvicorn" for module in imports(parsed(path)))
    }
    assert importers == {"api/server"}


def test_constants_of_seconds_have_one_suffix() -> None:
    """It is ``_S``, like ``_MS``, and comes before ``_MAX`` or ``_MIN``."""
    other_suffix = re.compile(r"(?m)^\w*(?:_SECONDS|_SECS?|_M(?:AX|IN)_S)(?:_M(?:AX|IN))?\b")
    assert not {name for path in sources(*PRODUCT) for name in other_suffix.findall(path.read_text("utf-8"))}
    assert other_suffix.findall("A_SECONDS = 1\nB_MAX_S = 1\nC_S_MAX = 1") == ["A_SECONDS", "B_MAX_S"]


def dense_conditionals(tree: ast.AST) -> list[int]:
    """The lines with a conditional expression that contains another one, or that a loop iterates over."""
    nested = [node for node in nodes(tree, ast.IfExp) if len(nodes(node, ast.IfExp)) > 1]
    loops = nodes(tree, ast.For, ast.AsyncFor, ast.comprehension)
    iterated = [loop.iter for loop in loops if isinstance(loop.iter, ast.IfExp)]
    return sorted({node.lineno for node in (*nested, *iterated)})


def test_no_conditional_expression_is_nested_or_iterated_over() -> None:
    wrong = {name_of(path): found for path in sources(*PRODUCT) if (found := dense_conditionals(parsed(path)))}
    assert not wrong, "write these as if statements"


@pytest.mark.parametrize(
    "code",
    [
        "a if b else c if d else e",
        "f(a if b else c) if d else e",
        "for x in xs if c else (): ...",
        "async for x in xs if c else ys: ...",
        "[x for x in (xs if c else ())]",
    ],
)
def test_a_dense_conditional_is_seen(code: str) -> None:
    assert dense_conditionals(ast.parse(code)) == [1]


@pytest.mark.parametrize("code", ["f(a if b else c, d if e else g)", "[a if b else c for x in xs if x]"])
def test_a_simple_conditional_is_not_dense(code: str) -> None:
    assert not dense_conditionals(ast.parse(code))


def caches(tree: ast.Module) -> Iterator[str]:
    """Functions and constants that use a cache of ``functools``, or ``sys.intern``, which keeps texts as well."""
    for node in (*functions(tree), *tree.body):
        if isinstance(node, Function | ast.Assign):
            used = {getattr(part, "id", None) or getattr(part, "attr", None) for part in ast.walk(node)}
            if used & {"lru_cache", "cache", "intern"}:
                yield node.name if isinstance(node, Function) else ast.unparse(node.targets[0])


def test_each_cache_of_a_function_has_a_bound_in_bytes() -> None:
    paths = [path for path in sources(*PRODUCT) if re.search("cache|intern", path.read_text("utf-8"))]
    assert {f"{name_of(path)}:{name}" for path in paths for name in caches(parsed(path))} == set(CACHES)
    assert set(caches(ast.parse("@functools.lru_cache(9)\ndef f(text): ...\ng = cache(f)"))) == {"f", "g"}


def is_number(node: ast.AST) -> bool:
    return isinstance(node, ast.Constant) and type(node.value) is int


def is_format(node: ast.expr) -> bool:
    """A name, attribute or call such as ``state.log_format``, ``LOG_FORMAT`` or ``command.required_format()``."""
    if isinstance(node, ast.Call):
        return is_format(node.func)
    name = getattr(node, "id", None) or getattr(node, "attr", "")
    return name.lower().split("_")[-1] == "format"


def bare_format_numbers(tree: ast.AST) -> list[int]:
    """The lines that compare a format with a number, or that return a number as the format which a command needs."""
    lines = []
    for comparison in nodes(tree, ast.Compare):
        operands = [comparison.left, *comparison.comparators]
        # The numbers may be in a collection, as in ``log_format in (4, 5)``.
        values = [value for operand in operands for value in getattr(operand, "elts", [operand])]
        if any(map(is_format, operands)) and any(map(is_number, values)):
            lines.append(comparison.lineno)
    for function in functions(tree):
        if function.name == "required_format":
            lines += [each.lineno for each in nodes(function, ast.Return) if any(map(is_number, ast.walk(each)))]
    return lines


def test_each_rule_of_a_log_format_has_a_name() -> None:
    """The names are in ``artemis/formats.py``."""
    assert not {name_of(path): found for path in sources(*PRODUCT) if (found := bare_format_numbers(parsed(path)))}


@pytest.mark.parametrize(
    "code",
    [
        "state.log_format >= 7",
        "3 <= snapshot_format < formats.RESTORED_FLAG",
        "entry.format in (4, 5)",
        "command.required_format() > 6",
        "def required_format(self): return 7",
        "def required_format(self): return {'export': 6}.get(self.right, self.since_format)",
    ],
)
def test_a_bare_format_number_is_seen(code: str) -> None:
    assert bare_format_numbers(ast.parse(code)) == [1]


def test_nothing_imports_pickle() -> None:
    pickles = {"pickle", "cPickle", "_pickle", "marshal", "shelve", "dill", "cloudpickle"}
    wrong = [
        name_of(path)
        for path in sources(*PRODUCT)
        for module in imports(parsed(path))
        if module.split(".")[0] in pickles or module.startswith("pysyncobj.pickle")
    ]
    assert not wrong


def test_the_domain_asks_for_no_hash_or_address_and_names_no_any() -> None:
    wrong = [
        f"{name_of(path)}:{ast.unparse(node)}"
        for path in sources(DOMAIN)
        for node in ast.walk(parsed(path))
        if is_call_of(node, "hash", "id") or (isinstance(node, ast.Name) and node.id == "Any")
    ]
    assert not wrong


def test_no_test_module_is_imported() -> None:
    """Shared code belongs in ``tests/support``, so that any test file can be moved or deleted."""
    pattern = re.compile(r"^ *(from|import) tests\b.*[. ]test_", re.MULTILINE)
    assert not [name_of(path) for path in sources("tests") if pattern.search(path.read_text("utf-8"))]


def test_only_named_functions_catch_everything() -> None:
    paths = [path for path in sources(*PRODUCT) if re.search(r"except *:|Exception", path.read_text("utf-8"))]
    found = {f"{name_of(path)}:{function}" for path in paths for function in broad_excepts(parsed(path))}
    assert found - BROAD_EXCEPTS.keys() == set()
    assert BROAD_EXCEPTS.keys() - found == set(), "named, but no longer there"


def test_no_markers_are_left_over() -> None:
    files = [*sources(*PRODUCT, *TOOLS, "tests"), ROOT / "pyproject.toml", *(ROOT / "configs").rglob("*.*")]
    wrong = [
        f"{name_of(path)}:{number}"
        for path in files
        for number, line in enumerate(path.read_text(encoding="utf-8").splitlines(), start=1)
        if MARKER.search(line)
    ]
    assert not wrong


def test_every_folder_was_looked_at() -> None:
    assert all(len(sources(folder)) > 1 for folder in PRODUCT)
    assert not [path for path in sources(DOMAIN) if "consensus" in path.parts]


@pytest.mark.parametrize(
    ("folder", "line"),
    [
        (DOMAIN, "from artemis.consensus.messages import encode"),
        (DOMAIN, "from artemis import api"),
        (DOMAIN, "import artemis.client.parts"),
        (CONSENSUS, "from artemis.api.node.app import App"),
        (API, "from artemis.client import ArtemisClient"),
        (CLIENT, "from artemis.registry import Registry"),
        (CLIENT, "from artemis.api.names import NAMES"),
        (API, "from .app import App"),
    ],
)
def test_an_arrow_the_wrong_way_is_seen(folder: str, line: str) -> None:
    assert wrong_arrows(folder, ast.parse(f"def late() -> None:\n    {line}"))


@pytest.mark.parametrize("line", ["from artemis.api.node.app import App", "from artemis.api import node, service"])
def test_an_import_upwards_is_seen(line: str) -> None:
    assert wrong_layers(API, "protocols", ast.parse(line)) == ["node"]


@pytest.mark.parametrize(
    ("folder", "entry", "line", "wrong"),
    [
        (PROTOCOLS, "consul", "from artemis.api.protocols.watch.poll import WatchPoll", "watch"),
        (PROTOCOLS, "common", "from artemis.api.protocols import admin", "admin"),
        (SERVICE, "discovery", "from artemis.api.service.traffic.service import TrafficService", "traffic"),
        (SERVICE, "discovery", "from artemis.api.service.registration import renewals", "registration"),
        (CLIENT, "connection", "import artemis.client.registration.leases", "registration"),
        (CLIENT, "exits", "from artemis.client import ArtemisClient", "__init__"),
    ],
)
def test_an_import_sideways_or_in_a_cycle_is_seen(folder: str, entry: str, line: str, wrong: str) -> None:
    assert wrong_layers(folder, entry, ast.parse(line)) == [wrong]


@pytest.mark.parametrize("module", ["time", "random", "os.path", "asyncio", "logging", "pysyncobj", "httpx", "uuid"])
def test_an_impure_import_of_the_domain_is_seen(module: str) -> None:
    assert foreign_to_domain(ast.parse(f"import {module}")) == [module]


@pytest.mark.parametrize(
    "body",
    [
        "try:\n    go()\nexcept:\n    pass",
        "try:\n    go()\nexcept (OSError, Exception) as exc:\n    note(exc)",
        "with contextlib.suppress(BaseException):\n    go()",
    ],
)
def test_a_broad_except_is_seen(body: str) -> None:
    assert list(broad_excepts(ast.parse(body))) == ["<module>"]


def test_a_narrow_except_and_one_that_raises_again_are_not_broad() -> None:
    body = "try:\n    go()\nexcept OSError:\n    pass\nexcept BaseException:\n    undo()\n    raise"
    assert list(broad_excepts(ast.parse(body))) == []


def test_a_marker_is_seen() -> None:
    assert MARKER.search("# TO" + "DO: later")
