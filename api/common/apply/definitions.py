"""What the files of ``artemis apply`` may contain.

These structs validate the files and the request, and are the source of the JSON Schema and of the reference page.
Their docstrings and descriptions appear there.
"""

from __future__ import annotations

import base64
import re
from collections.abc import Callable, Iterator
from contextlib import suppress
from datetime import datetime
from typing import Annotated, Literal, NamedTuple, TypeVar
from urllib.parse import urlsplit

import orjson
from msgspec import UNSET, Meta, Struct, UnsetType
from msgspec.structs import asdict, replace

from artemis.access import issuers as auth_issuers
from artemis.access.tokens import ExtendedToken
from artemis.api.common.access.jwks import parse_jwks, public_entries
from artemis.api.common.access.jwt_format import JWT_BYTES_MAX, URL_CHARACTERS_MAX, is_jwt
from artemis.api.common.access.prefixes import parse_prefix
from artemis.api.common.access.validation import (
    CA_CHARACTERS_MAX,
    CLAIMS_MAX,
    LIST_ENTRIES_MAX,
    READERS,
    TOKEN_LISTS,
    WRITERS,
    require_no_credentials,
    validate_token,
)
from artemis.api.common.checks.specs import CheckSpec
from artemis.api.common.coordination import limits
from artemis.api.common.endpoints import PORT_MAX, address_of, parse_host
from artemis.api.common.teams.validation import FIELD_NAMES_MAX, validated_team
from artemis.api.config.addresses import DEFAULT_CLUSTER_NAME, NAME, NAME_RULE
from artemis.api.config.settings import SERVICE_ID_CHARACTERS_MAX
from artemis.apply.ownership import Kind, ObjectRef
from artemis.checks import definitions as health
from artemis.common.text_files import parse_token
from artemis.errors import InvalidInput
from artemis.model import Instance, canonical
from artemis.regions.commands import POLICY_REGIONS_MAX
from artemis.teams import model as teams
from artemis.traffic.weights import CANARY, WEIGHT_MAX

T = TypeVar("T")

OBJECTS_MAX = 5_000
"""Most objects in one set, which is a named group of files that are applied together."""
GROUPS_MAX = 100
SECRET_CHARACTERS = range(32, 1_025)
"""The cluster stores a fast hash of a token's secret, which protects only a long one."""
ALL = "*"
NEVER = "never"
"""``ALL`` and ``NEVER`` say that a token has no limit. A field that is left out cannot remove one."""

Id = Annotated[str, Meta(pattern=r"\S", max_length=SERVICE_ID_CHARACTERS_MAX)]
SetName = Annotated[str, Meta(pattern=r"^[A-Za-z0-9][A-Za-z0-9._/-]*$", max_length=100)]


def _about(text: str) -> Meta:
    return Meta(description=text)


class _Definition(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    pass


class Secret(_Definition, frozen=True, kw_only=True):
    """A value from an environment variable. If it is empty or unset, the apply fails without `--force`."""

    env: Annotated[str, Meta(pattern=r"^[A-Za-z_][A-Za-z0-9_]*$", max_length=255), _about("Name of the variable.")]


_Interval = Annotated[int, Meta(ge=health.INTERVAL_MS_MIN, le=health.INTERVAL_MS_MAX)]
_Timeout = Annotated[int, Meta(ge=health.TIMEOUT_MS_MIN, le=health.TIMEOUT_MS_MAX)]
_Threshold = Annotated[int, Meta(ge=1, le=health.THRESHOLD_MAX)]
_RemoveAfter = Annotated[int, Meta(ge=health.REMOVE_AFTER_MS_MIN, le=health.DURATION_MS_MAX)]
_Ttl = Annotated[int, Meta(ge=1, le=health.DURATION_MS_MAX)]
_CHECK = health.CheckDefinition(type="tcp")


class Check(_Definition, frozen=True, kw_only=True):
    """A health check. The instance is listed only while all of its checks pass."""

    type: Annotated[health.CheckType, _about("Members run the probes. With `ttl`, the instance reports instead.")]
    name: Annotated[str | None, _about("A name that is unique within the instance.")] = None
    url: Annotated[str | Secret | None, _about("http: a URL or a path. Default: `health_check_url`.")] = None
    method: Annotated[Literal["GET", "HEAD"], _about("http: the method of the request.")] = "GET"
    headers: Annotated[dict[str, str | Secret], Meta(max_length=health.HEADERS_MAX), _about("http: headers.")] = {}
    address: Annotated[str | None, _about("tcp, grpc: `host:port`. Default: that of the instance.")] = None
    tls: Annotated[bool, _about("tcp, grpc: connect with TLS.")] = False
    service: Annotated[str, _about("grpc: the service to ask about. Default: the whole server.")] = ""
    tls_server_name: Annotated[str | None, _about("The name that the certificate must have. Default: the host.")] = None
    tls_skip_verify: Annotated[bool, _about("Accept any certificate.")] = False
    interval_ms: Annotated[_Interval, _about("Time between probes.")] = _CHECK.interval_ms
    timeout_ms: Annotated[_Timeout, _about("Timeout of a probe.")] = _CHECK.timeout_ms
    failures: Annotated[_Threshold, _about("Consecutive failed probes until the check fails.")] = _CHECK.failures
    passes: Annotated[_Threshold, _about("Consecutive successful probes until it passes.")] = _CHECK.passes
    initial: Annotated[Literal["starting", "passing"], _about("The verdict before the first result.")] = "starting"
    remove_after_ms: Annotated[
        _RemoveAfter | None,
        _about("Unregister the instance once the check has failed this long. The next apply recreates it."),
    ] = None
    ttl_ms: Annotated[_Ttl | None, _about("ttl: the time without a report after which the check fails.")] = None

    def to_spec(self) -> CheckSpec:
        """Convert the check to a ``CheckSpec``. An unresolved ``Secret`` becomes an empty string."""
        headers = {name: value if isinstance(value, str) else "" for name, value in self.headers.items()}
        url = "" if isinstance(self.url, Secret) else self.url
        fields = asdict(self)
        fields.update(url=url, headers=headers)
        return CheckSpec(**fields)


class PermanentInstance(_Definition, frozen=True, kw_only=True):
    """An instance without a lease, such as a database. It requires `url`, or `ip` and `port`."""

    service_id: Annotated[Id, _about("Its service.")]
    instance_id: Annotated[Id, _about("Its id within the service.")]
    url: Annotated[str | None, _about("Where clients reach it. Default: `http://IP:PORT/`.")] = None
    ip: Annotated[str | None, _about("Default: the host of `url`, if that is an IP address.")] = None
    port: Annotated[Annotated[int, Meta(ge=0, le=PORT_MAX)] | None, _about("Default: the port in `url`.")] = None
    region_id: Annotated[str | None, _about("Default: the region of the cluster.")] = None
    zone_id: Annotated[str | None, _about("Its zone.")] = None
    group_id: Annotated[str | None, _about("Its group, for route rules.")] = None
    machine_name: Annotated[str | None, _about("The name of its machine.")] = None
    protocol: Annotated[str | None, _about("The protocol that it speaks, such as `https`.")] = None
    health_check_url: Annotated[str | None, _about("The default URL of its HTTP checks.")] = None
    status: Annotated[str, _about("An instance serves only if its status is `up`.")] = "up"
    tags: Annotated[list[str], _about("Tags. They are stored in the metadata entry `tags`.")] = []
    metadata: Annotated[dict[str, str], _about("Names and values.")] = {}
    checks: Annotated[list[Check], Meta(max_length=health.INSTANCE_CHECKS_MAX), _about("Its health checks.")] = []

    def ref(self) -> ObjectRef:
        return ObjectRef("instance", *map(canonical, (self.service_id, self.instance_id, self.region_id)))

    def to_instance(self) -> Instance:
        """The instance to register, with the defaults of ``artemis register``."""
        ip_in_url, port_in_url = address_in(self.url)
        ip = ip_in_url if self.ip is None else self.ip
        port = port_in_url if self.port is None else self.port
        metadata = dict(self.metadata)
        if self.tags:
            metadata["tags"] = ",".join(filter(None, (metadata.get("tags"), *self.tags)))
        given = {name: value for name, value in asdict(self).items() if name not in ("tags", "checks")}
        url = f"http://{address_of(ip, port)}/" if self.url is None else self.url
        given.update(ip=ip, port=port, url=url, zone_id=self.zone_id or "", metadata=metadata or None)
        return Instance(**given)

    def errors(self) -> Iterator[InvalidInput]:
        if self.url is None and not (self.ip and self.port):
            yield InvalidInput("url", "is required, unless there are ip and port")
        if self.port is None and not has_valid_address(self.url):
            yield InvalidInput("url", f"must have a valid host, and a port up to {PORT_MAX} if any")
        for position, tag in enumerate(self.tags):
            if "," in tag or not tag.strip():
                yield InvalidInput(f"tags[{position}]", "must not be empty or contain a comma")
        for position, check in enumerate(self.checks):
            try:
                health.validate_definitions([check.to_spec().to_definition()])
            except InvalidInput as exc:
                yield InvalidInput(exc.field.replace("[0]", f"[{position}]"), exc.rule)


class Group(_Definition, frozen=True, kw_only=True):
    """The weight of a group in a route rule."""

    group_id: Annotated[Id, _about("The group. Instances that name none are in `default`.")]
    weight: Annotated[int, Meta(ge=0, le=WEIGHT_MAX), _about("Its weight, relative to the other groups.")]
    zone_id: Annotated[str | None, _about("Default: the weight is divided among the zones of the group.")] = None


class Rule(_Definition, frozen=True, kw_only=True):
    """A route rule, which divides the requests for a service among its groups."""

    service_id: Annotated[Id, _about("Its service.")]
    name: Annotated[Id, _about("Its name. Callers follow `canary` unless they choose another rule.")] = CANARY
    groups: Annotated[
        list[Group],
        Meta(min_length=1, max_length=GROUPS_MAX),
        _about("The weights. Groups that are not listed get no requests."),
    ]

    def ref(self) -> ObjectRef:
        return ObjectRef("rule", canonical(self.service_id), canonical(self.name))

    def errors(self) -> Iterator[InvalidInput]:
        if not any(group.weight for group in self.groups):
            yield InvalidInput("groups", "at least one weight must be above 0")
        for position, group in enumerate(self.groups):
            for earlier in self.groups[:position]:
                same_zone = canonical(group.zone_id) == canonical(earlier.zone_id)
                overlaps = same_zone or None in (group.zone_id, earlier.zone_id)
                if overlaps and canonical(group.group_id) == canonical(earlier.group_id):
                    yield InvalidInput(f"groups[{position}].group_id", "this group already has a weight")
                    break


class Primary(_Definition, frozen=True, kw_only=True):
    """The cluster chooses a primary among the serving instances of a service, preferably one that is not held."""

    service_id: Annotated[Id, _about("The service.")]

    def ref(self) -> ObjectRef:
        return ObjectRef("primary", canonical(self.service_id))

    def errors(self) -> Iterator[InvalidInput]:
        try:
            limits.check_name("service_id", self.service_id)
        except InvalidInput as exc:
            yield exc


class FailoverPolicy(_Definition, frozen=True, kw_only=True):
    """A failover policy, which decides when a service also lists instances from imported regions."""

    service_id: Annotated[Id, _about("The service, or `*` for all that have no policy of their own.")]
    regions: Annotated[
        list[Id], Meta(min_length=1, max_length=POLICY_REGIONS_MAX), _about("Regions, the preferred one first.")
    ]
    min_up: Annotated[
        int, Meta(ge=1, le=1_000_000), _about("Add regions while fewer instances than this are available.")
    ] = 1
    always: Annotated[bool, _about("Use all the regions, however many instances are available.")] = False

    def ref(self) -> ObjectRef:
        return ObjectRef("failover", canonical(self.service_id))

    def errors(self) -> Iterator[InvalidInput]:
        if self.always and self.min_up != 1:
            yield InvalidInput("min_up", "cannot be combined with always")


class Key(_Definition, frozen=True, kw_only=True):
    """A key. It requires either `value` or `value_base64`."""

    key: Annotated[str, _about("Its name.")]
    value: Annotated[str | Secret | None, _about("Text, which is stored as UTF-8, or the content of a file.")] = None
    value_base64: Annotated[str | None, _about("Any bytes, in Base64.")] = None
    flags: Annotated[int, Meta(ge=0), _about("A number of up to 64 bits that only clients interpret.")] = 0

    def ref(self) -> ObjectRef:
        return ObjectRef("key", name=self.key)

    def data(self) -> bytes | None:
        """The value, or None if it is a reference to a secret. Raises ``InvalidInput``."""
        if self.value_base64 is None:
            return self.value.encode() if isinstance(self.value, str) else None
        try:
            return base64.b64decode("".join(self.value_base64.split()), validate=True)  # base64(1) wraps its lines
        except ValueError:
            raise InvalidInput("value_base64", "is not valid Base64") from None

    def errors(self) -> Iterator[InvalidInput]:
        if self.value is None and self.value_base64 is None:
            yield InvalidInput("value", "is required, unless there is value_base64")
        elif self.value is not None and self.value_base64 is not None:
            yield InvalidInput("value_base64", "cannot be combined with value")
        if self.flags >= 2**64:
            yield InvalidInput("flags", f"must be 0 to {2**64 - 1}")
        try:
            limits.check_name("key", self.key)
            field = "value" if self.value_base64 is None else "value_base64"
            limits.check_value(field, self.data() or b"", limits.KEY_VALUE_BYTES_MAX)
        except InvalidInput as exc:
            yield exc


_Names = Annotated[list[str], Meta(max_length=FIELD_NAMES_MAX)]


class Team(_Definition, frozen=True, kw_only=True):
    """A team, which owns services and keys. Changing one requires the `admin` permission."""

    name: Annotated[str, _about("Its name, or `-` for the services and keys without a team.")]
    services: Annotated[_Names, _about("Prefixes of the ids of its services.")] = []
    exact_services: Annotated[_Names, _about("Whole ids of its services.")] = []
    keys: Annotated[_Names, _about("Prefixes of its keys.")] = []
    share: Annotated[
        str | None, _about("Its quota share: how much of each quota it may use, such as `10%`. Default: no limit.")
    ] = None

    def ref(self) -> ObjectRef:
        return ObjectRef("team", name=canonical(self.name))

    def to_team(self) -> teams.Team:
        """The team to store. Raises ``InvalidInput``."""
        return validated_team(self.name, self.services, self.exact_services, self.keys, self.share)

    def errors(self) -> Iterator[InvalidInput]:
        try:
            if self.to_team() == teams.Team(teams.NO_TEAM):
                yield InvalidInput("share", f"is required for the team {teams.NO_TEAM}")
        except InvalidInput as exc:
            yield exc


_Text = Annotated[str, Meta(min_length=1, max_length=1_024)]
_Url = Annotated[str, Meta(pattern=r"^[!-~]+$", max_length=URL_CHARACTERS_MAX)]
_Pem = Annotated[str, Meta(max_length=CA_CHARACTERS_MAX)]
_Limits = Annotated[list[Annotated[str, Meta(min_length=1, max_length=1_025)]], Meta(max_length=LIST_ENTRIES_MAX)]


class Issuer(_Definition, frozen=True, kw_only=True):
    """An identity provider whose JWTs the cluster accepts. It requires the `admin` permission."""

    name: Annotated[str, _about("Its name.")]
    url: Annotated[_Url, _about("The claim `iss`, and the base of the discovery document.")]
    audiences: Annotated[
        list[_Text], Meta(min_length=1, max_length=16), _about("The claim `aud` must contain one of these.")
    ]
    name_claim: Annotated[_Text, _about("The claim that names the caller.")] = "sub"
    jwks_url: Annotated[_Url | None, _about("Fetch the keys here, without discovery.")] = None
    ca: Annotated[_Pem | None, _about("The CA of the provider's certificate, as PEM. Default: the system's.")] = None
    bearer: Annotated[str | Secret | None, _about("A token with which the members fetch the keys.")] = None
    jwks: Annotated[str | None, _about("Fixed public keys, as the JSON text of a JWKS. Nothing is fetched.")] = None

    def ref(self) -> ObjectRef:
        return ObjectRef("issuer", name=self.name)

    def to_issuer(self) -> auth_issuers.Issuer:
        """The issuer to store, without fetched keys or an unresolved bearer. Raises ``InvalidInput``."""
        source = self._validated_source()
        keys = () if self.jwks is None else _parse_jwks(self.jwks, parse_jwks)
        return auth_issuers.Issuer(self.name, self.url, tuple(self.audiences), self.name_claim, source, keys)

    def _validated_source(self) -> auth_issuers.KeySource | None:
        _require_name(self.name)
        require_no_credentials(self.url)
        if self.jwks is None:
            bearer = _parse_secret("bearer", self.bearer, range(1, JWT_BYTES_MAX + 1))
            return auth_issuers.KeySource(self.jwks_url, self.ca, bearer)
        if (self.jwks_url, self.ca, self.bearer) != (None, None, None):
            raise InvalidInput("jwks", "cannot be combined with jwks_url, ca or bearer")
        return None

    def errors(self) -> Iterator[InvalidInput]:
        # Only the node loads the keys, in ``to_issuer``, because the extra ``cli`` has no library for that.
        try:
            self._validated_source()
            if self.jwks is not None:
                _parse_jwks(self.jwks, public_entries)
        except InvalidInput as exc:
            yield exc


def _parse_jwks(text: str, parse: Callable[[object], T]) -> T:
    try:
        return parse(orjson.loads(text))
    except orjson.JSONDecodeError:
        raise InvalidInput("jwks", "is not JSON") from None
    except ValueError as exc:
        raise InvalidInput("jwks", str(exc)) from None


class Token(_Definition, frozen=True, kw_only=True):
    """An access token. It requires the `admin` permission. Each prefix must end in one of `/ - _ . :` or in `*`."""

    name: Annotated[str, _about("Its name.")]
    right: Annotated[
        Literal["none", "read", "register", "operate", "admin"], _about("Its permission for services.")
    ] = "none"
    services: Annotated[
        _Limits | UnsetType, _about("Limits `register` or `operate` to services with these prefixes; `*` for all.")
    ] = UNSET
    exact_services: Annotated[
        _Limits | UnsetType, _about("Like `services`, with whole ids. A new token without both has all services.")
    ] = UNSET
    read_services: Annotated[
        _Limits | UnsetType, _about("Limits reads to these prefixes and its own services; `*` for all.")
    ] = UNSET
    read_keys: Annotated[_Limits, _about("Prefixes of the keys that it may read; `*` for all.")] = []
    write_keys: Annotated[_Limits, _about("Prefixes of the keys that it may read and write.")] = []
    locks: Annotated[_Limits, _about("Prefixes of the locks that it may hold.")] = []
    ends_at: Annotated[
        str | UnsetType, _about("When it expires, such as `2030-01-31T00:00:00Z`, or `never`, as for a new token.")
    ] = UNSET
    secret: Annotated[str | Secret | None, _about("The secret that its clients send. Default: the stored one.")] = None
    certificate: Annotated[bool, _about("Its clients present a certificate with its name instead.")] = False
    issuer: Annotated[str | None, _about("Its clients present a JWT of this issuer instead.")] = None
    claims: Annotated[
        dict[str, _Text | list[_Text]], Meta(max_length=CLAIMS_MAX), _about("The JWT must have all these values.")
    ] = {}

    def ref(self) -> ObjectRef:
        return ObjectRef("token", name=self.name)

    def to_token(self) -> ExtendedToken:
        """The token to store, without its secret. Raises ``InvalidInput``."""
        _require_name(self.name)
        claims: list[tuple[str, str]] = []
        for name, given in self.claims.items():
            values = [given] if isinstance(given, str) else given
            if not values or not 0 < len(name) <= 1_024:
                raise InvalidInput("claims", "each needs a value, and a name of 1 to 1024 characters")
            claims += [(name, value) for value in values]
        token = ExtendedToken(self.name, b"", self.right, ends_at_ms=self._ends_at_ms(), issuer=self.issuer)
        lists = {field: self._stored_list(field) for field in TOKEN_LISTS}
        token = replace(token, claims=tuple(dict.fromkeys(claims)), **lists)
        validate_token(token)
        return token

    def with_limits_stated(self) -> Token:
        """The definition with ``ALL`` and ``NEVER`` for each limit that it could have, and lacks."""
        stated = replace(self, ends_at=self.ends_at or NEVER)
        if self.right in WRITERS and not (self.services or self.exact_services):
            stated = replace(stated, services=[ALL])
        if self.right in READERS and not self.read_services:
            stated = replace(stated, read_services=[ALL])
        return stated

    def _stored_list(self, field: str) -> tuple[str, ...]:
        given = getattr(self, field)
        if given == [] and (
            field in ("services", "read_services") or (field == "exact_services" and not self.services)
        ):
            # Its last entry may have been commented out, and the stored form of "all services" is an empty list too.
            others = "services" if field == "exact_services" else field
            raise InvalidInput(field, f'must not be empty; for all services, write {others} with the one entry "{ALL}"')
        if field in ("services", "read_services") and ALL in (given or ()):
            if len(set(given)) > 1 or (field == "services" and self.exact_services):
                raise InvalidInput(field, f"{ALL} covers all services, so it cannot be combined with others")
            return ()
        values = []
        for position, value in enumerate(given or ()):
            try:
                if field != "exact_services":
                    value = parse_prefix(value, "exact_services" if field == "services" else "")
                if field.endswith("services") and not (value := canonical(value)):
                    raise ValueError("must not be blank")
            except ValueError as exc:
                raise InvalidInput(f"{field}[{position}]", str(exc)) from None
            values.append(value)
        return tuple(dict.fromkeys(values))

    def _ends_at_ms(self) -> int | None:
        if self.ends_at is UNSET or self.ends_at == NEVER:
            return None
        with suppress(ValueError):
            at = datetime.fromisoformat(self.ends_at)
            if at.tzinfo is not None and at.timestamp() >= 1:
                return round(at.timestamp() * 1000)
        raise InvalidInput("ends_at", "must be a time after 1970 with its zone, such as 2030-01-31T00:00:00Z, or never")

    def errors(self) -> Iterator[InvalidInput]:
        proofs = [name for name in ("secret", "certificate", "issuer") if getattr(self, name) not in (None, False)]
        if len(proofs) > 1:
            yield InvalidInput(proofs[0], f"cannot be combined with {proofs[1]}")
        try:
            self.to_token()
            if is_jwt((_parse_secret("secret", self.secret, SECRET_CHARACTERS) or "").encode()):
                yield InvalidInput("secret", "has the form of a JWT, and would be verified as one; leave out the dots")
        except InvalidInput as exc:
            yield exc


def _require_name(name: str) -> None:
    if not re.fullmatch(NAME, name):
        raise InvalidInput("name", f"must be {NAME_RULE}")


def _parse_secret(field: str, value: str | Secret | None, lengths: range) -> str | None:
    """A resolved secret as clients send it, or else None. Raises ``InvalidInput``, which does not quote it."""
    if not isinstance(value, str):
        return None
    try:
        secret = parse_token(value)
    except ValueError as exc:
        raise InvalidInput(field, str(exc)) from None
    if len(secret) not in lengths:
        raise InvalidInput(field, f"must have {lengths[0]} to {lengths[-1]} characters")
    return secret


Definition = PermanentInstance | Rule | Primary | FailoverPolicy | Key | Team | Issuer | Token
"""Each has ``ref``, its identity, and ``errors``, the violations of rules that its type cannot express."""


class Objects(_Definition, frozen=True, kw_only=True):
    """The definitions of a set, by kind."""

    instances: Annotated[list[PermanentInstance], _about("Permanent instances.")] = []
    rules: Annotated[list[Rule], _about("Route rules.")] = []
    primaries: Annotated[list[Primary], _about("Services whose primary the cluster chooses.")] = []
    failover: Annotated[list[FailoverPolicy], _about("Failover policies.")] = []
    keys: Annotated[list[Key], _about("Keys.")] = []
    teams: Annotated[list[Team], _about("Teams.")] = []
    issuers: Annotated[list[Issuer], Meta(max_length=auth_issuers.ISSUERS_MAX), _about("Issuers of JWTs.")] = []
    tokens: Annotated[list[Token], _about("Access tokens.")] = []


class File(Objects, frozen=True, kw_only=True, rename={"schema": "$schema"}):
    """A file for `artemis apply`."""

    schema: Annotated[str | None, _about("The location of the JSON Schema, for editors.")] = None
    set: Annotated[SetName | None, _about("The name of the set. It is enough if one of its files has it.")] = None
    cluster: Annotated[
        str | UnsetType, _about("The `cluster_name` of the only cluster that accepts the set. One file is enough.")
    ] = UNSET


def cluster_name_error(name: str) -> str | None:
    """Why the field ``cluster`` cannot have this value, or None."""
    if name == DEFAULT_CLUSTER_NAME:
        return f"{name} is the default name, which tells no clusters apart; give each cluster its own cluster_name"
    return None if re.fullmatch(NAME, name) else f"must be {NAME_RULE}"


class Section(NamedTuple):
    """A field of ``Objects``."""

    kind: Kind
    type: type[Definition]


SECTIONS = {
    "instances": Section("instance", PermanentInstance),
    "rules": Section("rule", Rule),
    "primaries": Section("primary", Primary),
    "failover": Section("failover", FailoverPolicy),
    "keys": Section("key", Key),
    "teams": Section("team", Team),
    "issuers": Section("issuer", Issuer),
    "tokens": Section("token", Token),
}
CREDENTIAL_FIELDS: dict[type, str] = {Issuer: "bearer", Token: "secret"}
"""The fields that a file may fill only from a variable. They are text in a request, once the variable is resolved."""


def has_valid_address(url: str | None) -> bool:
    """Whether the host and the port of a URL can be parsed. It need not have them."""
    try:
        urlsplit(url or "").port  # noqa: B018 (reading it validates it)
    except ValueError:
        return False
    return True


def address_in(url: str | None) -> tuple[str, int]:
    """The IP address and the port that a URL spells out. Empty and 0 if it does not."""
    if not has_valid_address(url):
        return "", 0
    parts = urlsplit(url or "")
    host = parse_host(parts.hostname)
    return ("" if host is None or host[1] else parts.hostname or ""), parts.port or 0


def label_of(ref: ObjectRef) -> str:
    """Name an object for people, such as ``instance database/db-1``."""
    return f"{ref.kind} {'/'.join(filter(None, (ref.service_id, ref.name)))}"
