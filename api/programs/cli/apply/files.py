"""Parses the files of one ``artemis apply`` (a *set*), and remembers where each definition came from."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Mapping, Sequence
from difflib import get_close_matches
from itertools import chain
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import urlsplit

from msgspec import inspect

from artemis.api.common.apply.definitions import (
    CREDENTIAL_FIELDS,
    OBJECTS_MAX,
    SECTIONS,
    Definition,
    File,
    Token,
    cluster_name_error,
    label_of,
)
from artemis.api.config.parse_limits import CHARACTERS_MAX, ParseBudget
from artemis.api.programs.cli.apply import formats, locations
from artemis.api.programs.cli.apply.export import generated_variables
from artemis.api.programs.cli.apply.formats import SUFFIXES, Document
from artemis.api.programs.cli.apply.scanning import stable_scan
from artemis.api.programs.cli.apply.validation import INVALID, Validator, is_null
from artemis.api.programs.cli.apply.value_files import ValueFiles, references
from artemis.api.programs.cli.streams import STANDARD, input_name
from artemis.apply.ownership import ObjectRef
from artemis.common.text_files import decode_text, env_file_warning, has_windows_line_end

_PATH_PART = re.compile(r"\[(\d+)\]|([^.\[]+)")
_HARMLESS_SUFFIXES = (".md", ".rst", ".bak", ".orig", ".rej", ".swp", ".tmp")
_NAMING_FIELDS = ("set", "cluster")
_FILE_FIELD = re.compile(r"\bfile\b")


class FileError(NamedTuple):
    """An error, with as much of its location as is known."""

    file: str
    line: int | None
    field: str
    message: str

    def __str__(self) -> str:
        location = self.file if self.line is None else f"{self.file}:{self.line}"
        return ": ".join(filter(None, (location, self.field, self.message)))


class Source(NamedTuple):
    """The location of a definition."""

    file: str
    document: Document
    path: locations.Path
    variables: Mapping[str, str] = {}
    """Maps a field, such as ``checks[0].url``, to the environment variable from which it is read."""

    def error(self, field: str, message: str) -> FileError:
        """Return an error for a field such as ``checks[0].url``, or for the whole definition if ``field`` is empty."""
        inner = [name or int(position) for position, name in _PATH_PART.findall(field)]
        path = (*self.path, *inner)
        line = self.document.line_of(path)
        if len(inner) > 2 and inner[0] == "metadata":  # the name of the entry has dots
            line = self.document.line_of((*self.path, "metadata", field.partition(".")[2]))
        return FileError(self.file, line, _field_name(path), message)

    @property
    def location(self) -> str:
        return f"{self.file}:{self.document.line_of(self.path)}"


class Name(NamedTuple):
    """The name of the set or of the cluster, and the first place that has it."""

    value: str
    source: Source


class _Input(NamedTuple):
    name: str
    path: Path | None
    """None for standard input."""
    data: bytes

    @property
    def real_path(self) -> Path | None:
        return None if self.path is None else self.path.resolve()

    @property
    def directory(self) -> Path:
        """Where its relative paths begin."""
        return Path() if self.path is None else self.path.parent

    def parse(self, text: str, budget: ParseBudget) -> formats.Parsed:
        format_name = formats.format_of(text) if self.path is None else SUFFIXES[self.path.suffix.lower()]
        return formats.parse(text, format_name, budget)


class FileSet:
    """The content of the files and directories of one apply. It is valid only if there are no ``errors``."""

    def __init__(self, paths: Sequence[Path], environment: Mapping[str, str], stdin: bytes | None = None) -> None:
        """``stdin``: further definitions, from standard input."""
        self.definitions: dict[str, list[Definition]] = {section: [] for section in SECTIONS}
        self.sources: dict[str, Source] = {}
        """The source of each definition, by its path in the request, such as ``instances[3]``."""
        self.names: dict[str, Name] = {}
        """The fields ``set`` and ``cluster``, if a file has them."""
        self.empty_sections = set[str]()
        """The sections for which a file has an empty list."""
        scan = stable_scan(paths)
        self.errors = [FileError(str(path), None, "", message) for path, message in scan.errors.items()]
        self.warnings: list[FileError] = []
        self._value_files = ValueFiles(paths)
        self._budget = ParseBudget()
        self._parsed: dict[str, formats.Parsed] = {}
        """The files that ``_find_values`` has parsed already, by name."""
        inputs = [_Input(str(file), file, content.data) for file, content in scan.contents.items()]
        if stdin is not None:
            inputs.append(_Input(input_name(STANDARD), None, stdin))
        values = self._find_values(inputs)
        if values:
            inputs = [each for each in inputs if each.real_path not in values]
        self.files = [each.name for each in inputs]
        self.ignored = [each for each in scan.ignored if _is_misnamed(each) and each.resolve() not in values]
        """Files that are not read, but may be meant as definitions."""
        self.without_definitions = list(map(str, scan.empty_directories))
        """Files and directories that define nothing, and so may have lost their content."""
        self.blank: list[str] = []
        """Files with nothing but white space, as a failed export or download leaves them."""
        self._environment = environment
        self._checked_variables = set[str]()
        self._secret_holders: dict[str, str] = {}
        """The name of the token for each variable that has a secret."""
        self._file_type = inspect.type_info(File)
        self._first_sources: dict[ObjectRef, Source] = {}
        for each in inputs:
            first_error = len(self.errors)
            self._parse(each)
            self.errors[first_error:] = sorted(self.errors[first_error:], key=lambda error: error.line or 0)
            if self._budget.is_exceeded:
                break
        # Like an alias, one variable may fill thousands of fields.
        names = (name for source in self.sources.values() for name in source.variables.values())
        if sum(len(environment.get(name, "")) for name in names) > CHARACTERS_MAX:
            message = f"the values from variables must have at most {CHARACTERS_MAX} characters together"
            self.errors.append(FileError("", None, "", message))
        if len(self.sources) > OBJECTS_MAX:
            message = f"a set may define {OBJECTS_MAX} objects, not {len(self.sources)}; split it into several sets"
            self.errors.append(FileError("", None, "", message))

    def variable_errors(self, *, allow_unset: bool) -> list[FileError]:
        """Return an error for each field whose variable has no value, or one that a Windows line ending has spoiled."""
        errors = []
        for source in self.sources.values():
            for field, name in source.variables.items():
                value = self._environment.get(name)
                if not value and not allow_unset:
                    state = "not set" if value is None else "empty"
                    errors.append(
                        source.error(field, f"the variable {name} is {state}; --force keeps the stored value")
                    )
                elif value and has_windows_line_end(value):
                    errors.append(
                        source.error(field, f"the variable {name} ends with a carriage return; --force stores it")
                    )
        return errors

    def locate(self, path: str, message: str) -> FileError:
        """Map an error that the cluster has reported for a path in the request to its file and line."""
        from artemis.client.error_messages import without_check_host

        element, _, field = path.partition(".")
        source = self.sources.get(element)
        if source is None:
            return FileError("", None, "", message)
        if field in source.variables and field.endswith("].url"):
            with contextlib.suppress(ValueError):  # the cluster quotes no part of a malformed URL
                if host := urlsplit(self._environment.get(source.variables[field], "")).hostname:
                    message = without_check_host(message, host)
        return source.error(field, message)

    def _find_values(self, inputs: Sequence[_Input]) -> set[Path]:
        """The real paths of the files that are values of keys. ``_parse`` reports what is wrong with a reference."""
        values, referring, budget = set[Path](), [], ParseBudget()
        costs = []
        for each in inputs:
            try:
                text = decode_text(each.data)
            except ValueError:
                continue
            if not _FILE_FIELD.search(text):
                continue
            values_before, characters_before = budget.values, budget.characters
            documents, errors = each.parse(text, budget)
            if budget.is_exceeded:
                break
            self._parsed[each.name] = documents, errors
            costs.append((each, budget.values - values_before, budget.characters - characters_before))
            found = set[Path]()
            for _, key in chain.from_iterable(map(references, documents)):
                with contextlib.suppress(ValueError):
                    found.add(self._value_files.locate(key, each.directory))
            values |= found
            if found:
                referring.append(each)
        for each, value_count, character_count in costs:
            if each.real_path not in values:  # a value is not kept in its parsed form
                self._budget.spend(value_count, character_count)
        for each in referring:
            if each.real_path in values:  # a value must not keep other files from being read
                message = "is the value of a key, so it must not define keys with values from files"
                self.errors.append(FileError(each.name, None, "", message))
        return values

    def _parse(self, given: _Input) -> None:
        file = given.name
        try:
            text = decode_text(given.data)
        except ValueError as exc:
            self.errors.append(FileError(file, None, "", str(exc)))
            return
        if not text.strip():
            self.blank.append(file)
        documents, errors = self._parsed.pop(file) if file in self._parsed else given.parse(text, self._budget)
        self.errors += [FileError(file, each.line, _field_name(each.path), each.message) for each in errors]
        documents = list(map(_without_extensions, documents))
        defined_before, named_before = len(self.sources), len(self.names)
        for document in documents:
            if not is_null(document.value):  # such as after a final ---
                self._add(file, self._with_values(given, document))
        fields = [field for each in documents if isinstance(each.value, dict) for field in each.value.items()]
        empty_sections = {name for name, value in fields if name in SECTIONS and value == []}
        self.empty_sections |= empty_sections
        # One file may exist only to name the set, and one to name the cluster.
        only_names = len(self.names) > named_before and all(name not in SECTIONS for name, _ in fields)
        if len(self.sources) == defined_before and not empty_sections and not only_names:
            self.without_definitions.append(file)

    def _with_values(self, given: _Input, document: Document) -> Document:
        """Put the content of each file that a key names in place of its reference."""
        filled = {}
        for position, key in references(document):
            try:
                filled[position] = self._value_files.filled(key, given.directory)
            except ValueError as exc:
                self.errors.append(Source(given.name, document, ("keys", position)).error("value", str(exc)))
                filled[position] = {name: value for name, value in key.items() if name != "value_base64"} | {
                    "value": ""
                }
        if not filled or not isinstance(document.value, dict):
            return document
        keys = [filled.get(position, key) for position, key in enumerate(document.value["keys"])]
        return document._replace(value=document.value | {"keys": keys})

    def _add(self, file: str, document: Document) -> None:
        assert isinstance(self._file_type, inspect.StructType)
        validator = Validator(self._environment)
        fields = validator.fields(document.value, self._file_type, ()) or {}
        if not validator.errors and (renamed := self._renamed_variables(fields, validator.variables)):
            for path, variable in renamed.items():
                message = f"{variable} is set, and takes the place of {validator.variables[path]}"
                self.warnings.append(FileError(file, document.line_of(path), _field_name(path), message))
            validator = Validator(self._environment, renamed)
            fields = validator.fields(document.value, self._file_type, ()) or {}
        for path, variable in validator.variables.items():
            if variable not in self._checked_variables:
                self._checked_variables.add(variable)
                if warning := env_file_warning(variable, self._environment.get(variable, "")):
                    self.warnings.append(FileError(file, document.line_of(path), _field_name(path), warning))
        for path, message in validator.errors:
            self.errors.append(FileError(file, document.line_of(path), _field_name(path), message))
        for field in _NAMING_FIELDS:
            if isinstance(name := fields.get(field), str):
                self._note_name(field, Name(name, Source(file, document, (field,))))
        variables = _by_definition(validator.variables)
        for section in SECTIONS:
            elements = fields.get(section)
            for position, definition in enumerate(elements if isinstance(elements, list) else ()):
                if definition is not INVALID:
                    source = Source(file, document, (section, position), variables.get((section, position), {}))
                    self._define(section, definition, source)

    def _renamed_variables(
        self, sections: Mapping[str, Any], variables: Mapping[locations.Path, str]
    ) -> dict[locations.Path, str]:
        """Return the fields that are read from another environment variable than they name, with that variable.

        The cluster generates a variable name for each exported secret. If that variable is set, it takes precedence.
        """
        generated = {
            path: generated_variables(sections[str(path[0])][path[1]], names, self._environment)
            for path, names in _by_definition(variables).items()
        }
        return {path: name for path in variables if (name := generated[path[:2]].get(_field_name(path[2:])))}

    def _note_name(self, field: str, name: Name) -> None:
        first = self.names.setdefault(field, name)
        if field == "cluster" and (message := cluster_name_error(name.value)):
            self.errors.append(name.source.error("", message))
        elif name.value != first.value:
            message = (
                f"is {name.value!r} here, but {first.value!r} in {first.source.location}; apply each set by itself"
            )
            self.errors.append(name.source.error("", message))

    def _define(self, section: str, definition: Definition, source: Source) -> None:
        field = CREDENTIAL_FIELDS.get(type(definition))
        if field and getattr(definition, field) is not None and field not in source.variables:
            self.errors.append(source.error(field, "must not be in the file; name a variable, as in {env: NAME}"))
        else:
            self.errors += [source.error(error.field, error.rule) for error in definition.errors()]
        ref = definition.ref()
        if isinstance(definition, Token) and (variable := source.variables.get("secret")):
            other = self._secret_holders.setdefault(variable, definition.name)
            if other != definition.name:
                self.errors.append(
                    source.error("secret", f"is also the secret of token {other}; each token needs its own")
                )
        first = self._first_sources.setdefault(ref, source)
        if first is not source:
            self.errors.append(source.error("", f"{label_of(ref)} is defined twice, also in {first.location}"))
        self.sources[f"{section}[{len(self.definitions[section])}]"] = source
        self.definitions[section].append(definition)


def _is_misnamed(file: Path) -> bool:
    """Whether a file that is not read may be meant as definitions, like ``a.yaml.txt`` or ``a.yam``."""
    suffixes = [each.lower() for each in file.suffixes]
    if not suffixes or suffixes[-1] in _HARMLESS_SUFFIXES:
        return False
    return any(get_close_matches(each.strip(), SUFFIXES, 1, cutoff=0.85) for each in suffixes)


def _without_extensions(document: Document) -> Document:
    """Drop the top-level fields that begin with ``x-``. YAML files keep their anchors there."""
    if not isinstance(document.value, dict):
        return document
    return document._replace(value={name: each for name, each in document.value.items() if not name.startswith("x-")})


def _by_definition(variables: Mapping[locations.Path, str]) -> dict[locations.Path, dict[str, str]]:
    """Group the variables of a document by section and position."""
    grouped: dict[locations.Path, dict[str, str]] = {}
    for path, variable in variables.items():
        grouped.setdefault(path[:2], {})[_field_name(path[2:])] = variable
    return grouped


def _field_name(path: locations.Path) -> str:
    return "".join(f"[{part}]" if isinstance(part, int) else f".{part}" for part in path).removeprefix(".")
