"""Loads the settings from flags, the environment and a TOML file, and reloads them while the node runs."""

from __future__ import annotations

import difflib
import json
import os
import re
import tomllib
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from artemis.api.config.addresses import Url
from artemis.api.config.file_reading import read_file
from artemis.api.config.machine import this_machine
from artemis.api.config.parse_limits import ParseBudget
from artemis.api.config.permissions import read_failure
from artemis.api.config.rules import check, check_data_dir, check_relative_paths, read_secrets
from artemis.api.config.settings import Config
from artemis.api.config.table import ENV_PREFIX, ConfigError, ExplicitValue, build_struct, flatten, quote, settings
from artemis.cluster.settings import DEFAULT_SETTINGS
from artemis.common.text_files import decode_text, env_file_warning


def load(flags: Mapping[str, str | bool | None], environ: Mapping[str, str], config_file: str | None = None) -> Config:
    """Return the complete configuration from these sources. Raises ``ConfigError``."""
    return complete(read(flags, environ, config_file))


def read(
    flags: Mapping[str, str | bool | None], environ: Mapping[str, str], config_file: str | None = None
) -> dict[str, ExplicitValue]:
    """Return the explicitly set values by key. Raises ``ConfigError`` for the first invalid one.

    Flags override the environment, which overrides the file, which overrides the defaults of the container image. A
    flag whose value is None was not given. ``config_file`` overrides ``ARTEMIS_CONFIG``.
    """
    path = config_file or environ.get(ENV_PREFIX + "CONFIG")
    if path and not config_file:
        _check_variable(ENV_PREFIX + "CONFIG", path)
    in_file = dict(from_values(Path(path), parse_file(Path(path), read_text(Path(path))))) if path else {}
    of_image = dict(_from_environment(environ, IMAGE_PREFIX))
    if "data_dir" in in_file and "data_dir" in of_image:
        in_file["data_dir"] = in_file["data_dir"]._replace(image_default=of_image["data_dir"].value)
    given = of_image | in_file
    others = {name: value for name, value in environ.items() if not name.startswith(IMAGE_PREFIX)}
    given.update(_from_environment(others, ENV_PREFIX))
    for key, value in flags.items():
        if value is None:
            continue
        text = str(value).lower() if isinstance(value, bool) else value
        given[key] = _parse(settings()[key].flag, key, text, quote(text), is_text=True)
    if of_image and "access" not in given:
        raise ConfigError(
            "access is not set, and the image has no default: set ARTEMIS_ACCESS to enforce, which requires tokens, or"
            " to warn, which lets anyone who can reach this node read and change everything"
        )
    return given


def complete(given: Mapping[str, ExplicitValue]) -> Config:
    """Fill in the defaults and validate the result. Raises ``ConfigError`` if settings conflict."""
    if "peers" in given and "node_id" not in given:
        raise ConfigError(f"node_id is not set: must be one of the peers: {', '.join(given['peers'].value)}")
    chosen = {key: item.value for key, item in given.items()}
    node_id = chosen.setdefault("node_id", "n1")
    chosen.setdefault("listen", settings()["listen"].read(settings()["listen"].default, is_text=True))
    chosen.setdefault("data_dir", Path(".artemis") / node_id)
    scheme = "https" if "tls_cert_file" in chosen else "http"
    chosen.setdefault("advertise", Url(f"{scheme}://{chosen['listen']}"))
    chosen.setdefault("peers", {node_id: chosen["listen"]})
    # A lone node that can have peers may have had some. Empty, it cannot know whether their cluster is still running.
    chosen.setdefault("bootstrap", "raft_listen" not in chosen or len(chosen["peers"]) > 1)
    _derive_limits(chosen)
    config = build_struct(Config, chosen)
    check(config, given)
    return config


def _derive_limits(chosen: dict[str, Any]) -> None:
    """Add the limits that are not set, as large as this machine allows."""
    machine, readers, tls = this_machine(), chosen.get("readers", 0), "tls_cert_file" in chosen
    # The default is at least an explicit sockets_max, so that a file which is valid on one machine is valid on all.
    connections_max = max(machine.connections_max(readers=readers, tls=tls), chosen.get("sockets_max", 0))
    connections_max = chosen.setdefault("connections_max", connections_max)
    chosen.setdefault("sockets_max", connections_max * 4 // 5)
    chosen.setdefault("held_bytes_max", machine.held_bytes_max(connections_max, readers=readers, tls=tls))


def _parse(source: str, key: str, value: object, text: str, *, is_text: bool) -> ExplicitValue:
    try:
        return ExplicitValue(settings()[key].read(value, is_text=is_text), source, text)
    except ValueError as exc:
        raise ConfigError(f"{source} = {text}: {exc}") from exc


IMAGE_PREFIX = ENV_PREFIX + "IMAGE_"
"""Begins the variables in which the Dockerfile gives its defaults. Ordinary ones would override a mounted file."""

DEFAULT_AUDIT_LINE = 'audit_file = "-"  # unless another line sets it'
_NON_SETTINGS = frozenset(
    f"{ENV_PREFIX}{name}" for name in ("CONFIG", "CONTEXT", "SERVERS", "TOKEN", "TOKEN_FILE", "CACERT", "CERT", "KEY")
)
"""``ARTEMIS_CONFIG`` and the variables of the ``artemis`` command, which are not node settings."""

_KUBERNETES_LINK = re.compile(
    r"(?:.*_)?(?:SERVICE_HOST|SERVICE_PORT(?:_.*)?|PORT(?:_[0-9]+_(?:TCP|UDP|SCTP)(?:_.*)?)?)"
)
"""Kubernetes sets such variables in every pod if there is a service ``artemis`` or ``artemis-…``."""


def _from_environment(environ: Mapping[str, str], prefix: str) -> Iterator[tuple[str, ExplicitValue]]:
    """Yield the non-empty variables that begin with ``prefix``.

    An unknown name is an error: a misspelled ``ARTEMIS_PEERS`` would otherwise start several one-node clusters.
    """
    keys = {prefix + key.upper(): key for key in settings()}
    for name, value in sorted(environ.items()):
        if not name.startswith(prefix) or name in _NON_SETTINGS or not value:
            continue
        if name in keys:
            _check_variable(name, value.strip() if settings()[keys[name]].is_list else value)
            yield keys[name], _parse(name, keys[name], value, quote(value), is_text=True)
        elif not _KUBERNETES_LINK.fullmatch(name.removeprefix(ENV_PREFIX)):
            raise ConfigError(f"{name} = {quote(value)}: unknown setting{_suggestion(name, list(keys))}")


def _check_variable(name: str, value: str) -> None:
    """Refuse what an env file has left in a variable. It would name another directory, zone or cluster."""
    if problem := env_file_warning(name, value):
        raise ConfigError(f"{problem}. If you mean this value, give it as a flag or in a settings file")


def from_values(path: Path, values: Mapping[str, object]) -> Iterator[tuple[str, ExplicitValue]]:
    """Parse the TOML values of the settings file ``path``. Raises ``ConfigError``."""
    # A pipe and a file descriptor are in no directory.
    has_directory = os.path.isfile(path) and str(path.parent) not in ("/dev", "/dev/fd", "/proc/self/fd")
    directory = path.parent if has_directory else Path()
    for key, value in values.items():
        source = f"{path}: {quote(key)}"
        text = quote(json.dumps(value, ensure_ascii=False, default=str))  # text keeps its quotes: "5" is not 5
        if key not in settings():
            raise ConfigError(f"{source} = {text}: unknown setting{_suggestion(key, list(settings()))}")
        if settings()[key].is_path_list and value and isinstance(value, str) and os.path.exists(directory / value):
            value = [value]  # one file, even if its name has a comma
        yield key, _anchored(key, _parse(source, key, value, text, is_text=False), directory)


def _anchored(key: str, given: ExplicitValue, directory: Path) -> ExplicitValue:
    """Make the relative paths in a value start at ``directory``."""
    if settings()[key].is_path_list:
        written, value = given.value, tuple(directory / path for path in given.value)
    elif settings()[key].is_path and (key, str(given.value)) != ("audit_file", "-"):
        written, value = (given.value,), directory / given.value
    else:
        return given
    relative = tuple((path, directory / path) for path in written if not path.is_absolute())
    return given._replace(value=value, relative_paths=relative)


def read_text(path: Path) -> str:
    """Return the content of a settings file. Raises ``ConfigError``."""
    try:
        return decode_text(read_file(path))
    except OSError as exc:
        raise ConfigError(f"{path}: {read_failure(path, exc)}") from exc
    except ValueError as exc:
        raise ConfigError(f"{path}: {quote(str(exc))}") from exc


def parse_file(path: Path, content: str) -> dict[str, Any]:
    """Return the TOML values in the ``content`` of a settings file, by key. Raises ``ConfigError``."""
    try:
        ParseBudget().check_toml(content)
        document = tomllib.loads(_without_overridden_default(content))
    except tomllib.TOMLDecodeError as exc:
        raise ConfigError(f"{path}: is not TOML: {quote(str(exc))}{_duplicate_advice(exc)}") from exc
    except ValueError as exc:
        raise ConfigError(f"{path}: {quote(str(exc))}") from exc
    _check_placement(path, content, document)
    return dict(_flatten_tables(document))


def _without_overridden_default(content: str) -> str:
    """Blank ``DEFAULT_AUDIT_LINE`` if the file sets ``audit_file`` again.

    Scripts append that setting to the files of ``artemis tls init``, and TOML refuses a repeated key.
    """
    rest = "\n".join("" if line == DEFAULT_AUDIT_LINE else line for line in content.split("\n"))
    return rest if re.search(r"(?m)^[ \t]*audit_file[ \t]*=", rest) else content


def _duplicate_advice(error: tomllib.TOMLDecodeError) -> str:
    is_duplicate = str(error).startswith("Cannot overwrite a value")
    return "; the file has this setting already, so change the earlier line instead" if is_duplicate else ""


_TABLE_HEADER = re.compile(r"""(?m)^[ \t]*\[[ \t]*["']?([\w-]+)""")
_METADATA_KEYS = ("region", "zone")
"""Settings whose names are also usual keys of metadata."""


def _check_placement(path: Path, content: str, document: Mapping[str, object]) -> None:
    """Raise ``ConfigError`` for a setting that was appended below a ``[table]`` header, and so is part of that table.

    ``access = "enforce"`` would otherwise become metadata, and leave the node open.
    """
    headers = list(dict.fromkeys(_TABLE_HEADER.findall(content)))
    for table in headers:
        entries = document.get(table)
        is_known = any(key == table or key.startswith(f"{table}_") for key in settings())
        if not is_known or not isinstance(entries, dict):
            continue  # an unknown or malformed table is reported by the caller
        for name, value in _flatten_tables(entries):
            fits_table = f"{table}_{name}" in settings() or _accepts(table, {name: value})
            if name not in settings():
                # Treat a near match as a misspelled top-level setting, unless the entry is valid in this table.
                is_misplaced = not fits_table and bool(difflib.get_close_matches(name, settings(), cutoff=0.9))
            elif fits_table:
                is_misplaced = table in settings() and name not in _METADATA_KEYS and _accepts(name, value)
            else:
                is_misplaced = True
            if not is_misplaced:
                continue
            problem = f"{path}: {quote(name)} is below the line [{table}], so it is part of that table"
            advice = f"move it above the line [{headers[0]}]"
            if fits_table:
                raise ConfigError(f"{problem}; {advice}. If you mean an entry, write the table with dotted keys")
            suggestion = "" if name in settings() else _suggestion(name, list(settings()))
            raise ConfigError(f"{problem}; {advice}{suggestion}")


def _accepts(key: str, value: object) -> bool:
    """Whether ``key`` is a setting that can have this value from a TOML file."""
    try:
        settings()[key].read(value, is_text=False)
    except (KeyError, ValueError):
        return False
    return True


def _flatten_tables(document: Mapping[str, object]) -> Iterator[tuple[str, object]]:
    """Yield TOML's ``reads.default`` as ``reads_default``. A table that is a setting's value stays a table."""
    for key, value in document.items():
        inner = value if key not in settings() and isinstance(value, dict) else {}
        if inner and all(f"{key}_{name}" in settings() for name in inner):
            yield from ((f"{key}_{name}", item) for name, item in inner.items())
        else:
            yield key, value


def _suggestion(name: str, known: list[str]) -> str:
    if name.lower().removeprefix("artemis_") == "rejoin":
        return "; --rejoin is a flag only, for one start; the setting is auto_rejoin"
    close = difflib.get_close_matches(name, known, n=1)
    return f"; did you mean {close[0]}?" if close else "; artemis-node --help lists all"


class ReloadResult(NamedTuple):
    """The outcome of a reload. The field names are those of the API's response."""

    changed: list[str]
    """The settings that were applied."""
    waiting: list[str]
    """The changed settings that need a restart."""
    certificates: bool = False
    """Whether a new certificate was installed."""
    error: str | None = None
    """Why the certificate files were rejected, if they were."""
    warning: str | None = None
    """Why a setting does not achieve its purpose, or why one that was dropped stays in effect."""
    staying: Sequence[tuple[str, str]] = ()
    """Each dropped setting that stays in effect, with its sentence in ``warning``."""


class LiveSettings:
    """The settings in effect for a running node."""

    def __init__(self, read: Callable[[], Mapping[str, ExplicitValue]]) -> None:
        """``read`` reads all sources. Raises ``ConfigError``, also for an invalid secret file."""
        self._read = read
        self._given = read()
        self.config = complete(self._given)
        check_relative_paths(self._given)
        check_data_dir(self._given)
        self.secrets = read_secrets(self.config)

    @property
    def cluster_settings(self) -> dict[str, int]:
        """The cluster-wide settings that are set explicitly. The defaults of a member must not reset the others."""
        return {key: item.value for key, item in self._given.items() if key in DEFAULT_SETTINGS}

    def reload(self, validate: Callable[[Config], None] = lambda _: None) -> ReloadResult:
        """Apply the settings that can change while the node runs.

        Raises ``ConfigError``, and changes nothing, if a setting is invalid or conflicts with one that needs a restart.
        ``validate`` is called last, with the new configuration, and may veto it by raising ``ConfigError`` too.
        """
        given = self._read()
        wanted = flatten(complete(given))
        needs_restart = {key for key, setting in settings().items() if not setting.is_live}
        if self.config.tls.cert_file is None:
            needs_restart |= {key for key in settings() if key.startswith("tls_")}
        effective = {key: item for key, item in self._given.items() if key in needs_restart}
        effective |= {key: item for key, item in given.items() if key not in needs_restart}
        config = complete(effective)
        secrets = read_secrets(config)
        validate(config)
        before, now = flatten(self.config), flatten(config)
        # Writing or dropping the default of a cluster-wide setting is a change too: the cluster may have another value.
        set_or_unset = (self._given.keys() ^ effective.keys()) & DEFAULT_SETTINGS.keys()
        changed = [key for key, value in now.items() if value != before[key] or key in set_or_unset]
        if secrets != self.secrets and "secret_file" not in changed:
            changed.append("secret_file")
        self._given, self.config, self.secrets = effective, config, secrets
        return ReloadResult(changed, [key for key, value in now.items() if value != wanted[key]])
