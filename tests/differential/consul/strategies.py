"""The bodies, parameters and filter expressions of Consul's service discovery API.

Ids come from small sets, so that calls meet what earlier ones have registered.
"""

from __future__ import annotations

import re

from hypothesis import strategies as st

from tests.differential.consul.comparison import allowed
from tests.differential.consul.servers import NODE


def one_of(*values):
    return st.sampled_from(values)


def rarely(usual, rare, odds=12):
    """Mostly ``usual``. An invalid value in most calls would leave the servers empty."""
    return st.integers(0, odds).flatmap(lambda number: rare if number == odds // 2 else usual)


def some(required=None, **optional):
    return st.fixed_dictionaries(required or {}, optional=optional)


allowed("case")  # ids and names are in one case only
allowed("long-ids")
SERVICE_IDS = one_of("web", "web-1", "db", "a/b ü")
SERVICE_NAMES = one_of("web", "db", "a.b_c")
EXTERNAL_NODES = one_of("ext-1", "ext-2")
NODE_NAMES = one_of(NODE, NODE, "ext-1", "EXT-1", "ext-2", "nowhere")
STATUSES = one_of("passing", "warning", "critical")
TAG = one_of("blue", "Blue", "env=a", "env=b", "a,b", "", 'ü "x"')
TAGS = st.none() | st.lists(TAG, max_size=3)
TEXT = one_of("", "note", 'zwölf "x"\n<b>')
allowed("lenient")  # keys that Consul refuses are not generated
META = st.none() | st.dictionaries(one_of("env", "v_1", "tags", "weight"), one_of("a", "b", "", "2"), max_size=2)
LONG = one_of("1h", "90m", "1.5h", "1h0m0s", 3_600_000_000_000)
"""Durations that do not end during an example."""
BAD_DURATION = one_of("soon", "5", "1d")
allowed("wrong-types")  # a duration is always a string or a number
allowed("empty-durations")

TAGGED_ADDRESSES = st.none() | st.dictionaries(
    rarely(one_of("lan", "wan", "lan_ipv4"), one_of("wan_ipv4", "wan_ipv6", "lan_ipv6")),
    some({"Address": one_of("127.0.0.3", "127.0.0.4")}, Port=one_of(0, 443)),
    max_size=2,
)
WEIGHTS = some({"Passing": one_of(1, 3, 65_535)}, Warning=one_of(0, 1, 7))
BAD_WEIGHTS = one_of({}, {"Passing": 0}, {"Passing": 65_536}, {"Passing": 1, "Warning": -1})
SERVICE_FIELDS = {
    "Tags": rarely(TAGS, one_of("blue", [1]), 40),
    "Address": rarely(one_of("", "127.0.0.2", "::1", "localhost"), one_of("0.0.0.0", "::", "[::]"), 40),
    "Port": rarely(one_of(0, 80, 8080, 65_535, None), one_of("80", 1.5), 40),
    "Meta": META,
    "TaggedAddresses": TAGGED_ADDRESSES,
    "EnableTagOverride": st.booleans(),
    "Kind": one_of(""),
    "Connect": one_of({}),
}
CHECK_OPTIONS = {
    "Notes": TEXT,
    "DeregisterCriticalServiceAfter": rarely(LONG, BAD_DURATION, 60),
    "Timeout": one_of("5s", 5_000_000_000, "0s", "-1s"),
    "SuccessBeforePassing": one_of(0, 1, 3),
    "FailuresBeforeCritical": one_of(0, 1, 3),
    "OutputMaxSize": rarely(one_of(0, 2, 4096), one_of(-1), 60),
    "TLSSkipVerify": st.booleans(),
    "Method": one_of("", "GET", "HEAD"),
    "Header": one_of(None, {}, {"X-Check": ["a", "b"]}),
    "Body": one_of(""),
    "GRPCUseTLS": one_of(False),
}
TTL_CHECK = rarely(
    some(
        {"TTL": LONG},
        Interval=one_of("0s"),
        Status=rarely(STATUSES | one_of(""), one_of("fine"), 40),
        **CHECK_OPTIONS,
    ),
    one_of(
        {"Notes": "no kind"},
        {"TTL": "-1s"},
        {"TTL": "soon"},
        {"TTL": "1h", "Interval": "1h"},
        {"Interval": "1h"},
        {"TTL": "1h", "Unheard": "of"},
    ),
    30,
)
SPELLINGS = {
    "EnableTagOverride": "enable_tag_override",
    "TaggedAddresses": "tagged_addresses",
    "DeregisterCriticalServiceAfter": "deregister_critical_service_after",
    "TLSSkipVerify": "tls_skip_verify",
    "ServiceID": "service_id",
}


def respelled(body: dict) -> dict:
    """The body as Python and Ruby clients write it."""
    return {SPELLINGS.get(name, name.lower()): value for name, value in body.items()}


def own_check_ids(service_id: str) -> list[str]:
    """Each service has its own check ids, and at most four."""
    allowed("moved-checks")
    allowed("bounds")
    return [f"service:{service_id}", f"service:{service_id}:1", f"service:{service_id}:2", f"{service_id} extra"]


NODE_CHECK_IDS = one_of("memory", "disk")
CHECK_IDS = NODE_CHECK_IDS | SERVICE_IDS.flatmap(lambda each: st.sampled_from(own_check_ids(each)))


@st.composite
def agent_services(draw):
    weights = rarely(st.none() | WEIGHTS, BAD_WEIGHTS)
    body = draw(
        some({"Name": rarely(SERVICE_NAMES, one_of(""), 40)}, Weights=weights, Proxy=st.none(), **SERVICE_FIELDS)
    )
    if body["Name"] == "a.b_c" or draw(st.booleans()):
        body["ID"] = draw(SERVICE_IDS)
    extra_id = own_check_ids(body.get("ID") or body["Name"])[-1]
    check = st.builds(dict.__or__, TTL_CHECK, some(Name=TEXT, CheckID=one_of("", extra_id)))
    shape = draw(one_of("none", "empty", "one", "one", "list", "both"))
    if shape == "empty":
        body |= {"Check": draw(one_of(None, {})), "Checks": draw(one_of(None, []))}
    if shape in ("one", "both"):
        body["Check"] = draw(check)
    if shape in ("list", "both"):
        body["Checks"] = draw(st.lists(check, min_size=1, max_size=1 if shape == "both" else 2))
    return body | draw(rarely(st.just({}), st.just({"Unheard": "of"}), 40))


@st.composite
def agent_checks(draw):
    service_id = draw(SERVICE_IDS | st.none())
    check_id = draw(st.sampled_from(own_check_ids(service_id)) if service_id else NODE_CHECK_IDS)
    names = draw(rarely(one_of({"Name": check_id}, {"ID": check_id, "Name": "A check"}), one_of({"ID": check_id})))
    return draw(TTL_CHECK) | names | ({"ServiceID": service_id} if service_id else {})


@st.composite
def probed_services(draw, target: str):
    """A service whose checks probe ``target``. Each begins with the status that its probes will find."""
    allowed("first-probe")
    checks = {
        "http-up": {"HTTP": f"http://{target}/200", "Status": "passing"},
        "http-down": {"HTTP": f"http://{target}/503?full=1"},
        "tcp-up": {"TCP": target, "Status": "passing"},
        "grpc-down": {"GRPC": f"{target}/orders", "Status": "critical"},
    }
    interval = rarely(
        some({"Interval": LONG}, TTL=one_of("0s", "-1s")),
        one_of({}, {"Interval": "0s"}, {"Interval": "1h", "TTL": "1h"}),
    )
    names = draw(st.lists(st.sampled_from(list(checks)), min_size=1, max_size=3, unique=True))
    sent = [{"CheckID": name, **checks[name], **draw(interval), **draw(some(**CHECK_OPTIONS))} for name in names]
    return {"Name": "probed", "Port": draw(one_of(80, 81)), "Checks": sent}


DEFINITION = some(
    HTTP=one_of("", "http://127.0.0.1/"),
    TCP=one_of("", "127.0.0.1:1"),
    Method=one_of("", "POST"),
    Body=TEXT,
    Header=one_of(None, {"X": ["a"]}),
    TLSSkipVerify=st.booleans(),
    Interval=one_of("10s", "90s", "1500ms", "250ms", "2h", 10**9),
    Timeout=one_of("0s", "5s"),
    DeregisterCriticalServiceAfter=one_of("30m"),
)
"""Nothing runs the checks that are written to the catalog."""
CATALOG_CHECK_IDS = one_of("one", "two", "three")


@st.composite
def catalog_registrations(draw):
    allowed("node-ids")  # a node always has the same id, or none
    node = draw(EXTERNAL_NODES)
    check = some(
        {"CheckID": rarely(CATALOG_CHECK_IDS, one_of(""), 40)},
        Name=one_of("", "one"),
        Node=rarely(one_of(node, ""), one_of("elsewhere"), 40),
        Status=STATUSES | one_of("", "unknown"),
        Notes=TEXT,
        Output=TEXT,
        Type=one_of("", "http"),
        ServiceID=one_of("", "web", "db"),
        Definition=DEFINITION,
    )
    service = some({"Service": one_of("web", "db")}, ID=SERVICE_IDS, Weights=WEIGHTS, **SERVICE_FIELDS)
    return draw(
        some(
            {
                "Node": rarely(st.just(node), one_of(""), 40),
                "Address": rarely(one_of("127.0.0.5", "localhost"), one_of("")),
            },
            ID=rarely(one_of("", f"00000000-0000-0000-0000-00000000000{node[-1]}"), one_of("x"), 40),
            Datacenter=rarely(one_of("", "dc1"), one_of("dc2"), 40),
            TaggedAddresses=one_of(None, {"lan": "127.0.0.6"}),
            NodeMeta=META,
            SkipNodeUpdate=st.booleans(),
            Service=service,
            Check=check,
            Checks=st.lists(check, max_size=2),
        )
    )


CATALOG_DEREGISTRATIONS = some(
    {"Node": rarely(EXTERNAL_NODES, one_of("", "nowhere"))},
    Datacenter=rarely(one_of("dc1"), one_of("dc2")),
    ServiceID=SERVICE_IDS,
    CheckID=CATALOG_CHECK_IDS,
    Address=one_of("127.0.0.5"),
)

# Reads

QUERY = some(
    dc=rarely(one_of("dc1", ""), one_of("dc2")),
    wait=rarely(one_of("1ms", "10s", ""), one_of("5", "soon")),
    index=rarely(one_of("0", ""), one_of("x", "-1")),
    near=one_of("_agent", NODE, "nowhere"),
    pretty=one_of(""),
    token=one_of(""),
    unheard=one_of("of"),
)
CONSISTENCY = rarely(
    one_of({}, {"stale": ""}, {"consistent": ""}, {"max_stale": "5s"}),
    one_of({"stale": "", "consistent": ""}, {"cached": "", "consistent": ""}, {"max_stale": "x"}, {"ns": "team"}),
)
NODE_META = st.lists(
    st.tuples(st.just("node-meta"), one_of("env:a", "v_1:", "v_1", "consul-network-segment:")), max_size=2
)
TAG_QUERY = st.lists(st.tuples(st.just("tag"), TAG | one_of("BLUE")), max_size=2)
PASSING = rarely(one_of("", "true", "1", "false", "0", "T"), one_of("yes"))

_NODE = {"Node": "text", "Address": "text", "Datacenter": "text", "TaggedAddresses": "map", "Meta": "map"}
_NODE |= {"Meta.env": "text", "TaggedAddresses.lan": "text"}
_SERVICE = dict.fromkeys(("ID", "Service", "Address", "Kind", "Meta.env", 'Meta["v_1"]'), "text")
_SERVICE |= {"Tags": "list", "TaggedAddresses": "map", "TaggedAddresses.lan.Address": "text"}
_SERVICE |= dict.fromkeys(("Weights.Passing", "Weights.Warning", "TaggedAddresses.lan.Port"), "number")
_SERVICE |= {"EnableTagOverride": "flag", "Port": "number", "Meta": "map"}
_CONNECT = {"Connect.Native": "flag", "Proxy.DestinationServiceName": "text", "Proxy.Upstreams": "structs"}
_CHECK = dict.fromkeys(("Node", "CheckID", "Name", "Status", "Notes", "ServiceID", "ServiceName", "Type"), "text")
_CHECK |= {"ServiceTags": "list"}


def _below(prefix: str, fields: dict) -> dict:
    return {prefix + name: kind for name, kind in fields.items()}


SELECTORS = {
    "node": _NODE,
    "agent service": _SERVICE,  # without Connect and Proxy: see [consul.dropped-connections]
    "service": _SERVICE | _CONNECT,
    "check": _CHECK,
    "health": _below("Node.", _NODE) | _below("Service.", _SERVICE | _CONNECT) | _below("Checks.", _CHECK),
    "catalog": {name.replace("Meta", "NodeMeta"): kind for name, kind in _NODE.items()}
    | {name.replace("ServiceService", "ServiceName"): kind for name, kind in _below("Service", _SERVICE).items()},
}
SELECTORS["health"]["Checks"] = "structs"
_WORDS = one_of("web", "db", "a", "blue", "env", "lan", "passing", "critical", "ttl", NODE, "a.b_c", "nothing")
_VALUES = {
    "text": _WORDS | one_of('""', '"env=a"', "`web-1`", '"127.0.0.3"', '"\\x77eb"', '"\\u00fc"', "2"),
    "number": one_of("1", "3", "80", "443", '"8080"', '"0x50"', "-1"),
    "flag": one_of("true", "false", '"T"', "0"),
    "pattern": one_of('"^w"', "`b$`", r"`^\d+\.`", '"(?i)WEB|db"', "`^[[:alpha:]]+$`", '""'),
}
_EMPTY = [("{} is empty", "text"), ("{} is not empty", "text")]
_CONTAINS = [(form, "text") for form in ("{1} in {0}", "{1} not in {0}", "{} contains {}", "{} not contains {}")]
_FORMS = {
    "text": [("{} == {}", "text"), ("{}!={}", "text"), ("{} matches {}", "pattern"), ("{} not matches {}", "pattern")],
    "number": [("{} == {}", "number"), ("{} != {}", "number")],
    "flag": [("{} == {}", "flag"), ("{} != {}", "flag")],
    "list": _EMPTY + _CONTAINS,
    "map": _EMPTY + _CONTAINS,
    "structs": _EMPTY,
}
_FORMS["text"] += _CONTAINS
_INVALID = ("Unheard == 1", "{} ==", "({} is empty", '{} matches "("', '{} == "open', "{}.x.y.z == 1", '{} == "\\q"')


@st.composite
def _comparisons(draw, kind: str):
    selector, field_type = draw(st.sampled_from(list(SELECTORS[kind].items())))
    any_form = st.sampled_from([each for forms in _FORMS.values() for each in forms])
    invalid = st.tuples(st.sampled_from(_INVALID), st.just("text"))
    form, value_type = draw(rarely(st.sampled_from(_FORMS[field_type]), any_form | invalid, 20))
    if form == "{} matches {}" and re.search(r"(Meta|TaggedAddresses)[.\[]", selector) and allowed("missing-keys"):
        form = "not {} not matches {}"
    return form.format(selector, draw(_VALUES[value_type]))


def filters(kind: str):
    """Expressions over one kind of result."""

    def combined(inner):
        forms = one_of("{} and {}", "{} or {}", "not {}", "({})", "not ( {} or {} )")
        return st.builds(str.format, forms, inner, inner)

    return st.recursive(_comparisons(kind), combined, max_leaves=3)


FILTERS = {kind: filters(kind) for kind in SELECTORS}
