"""The console's ASGI application: login, security headers, rendering and error pages.

Links, forms, redirects and the cookie's path are all relative, so the console works below any path prefix of a reverse
proxy without being told about it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from http import HTTPStatus
from pathlib import Path
from typing import TYPE_CHECKING, Final
from urllib.parse import parse_qsl, quote
from zlib import crc32

import orjson
from starlette.datastructures import QueryParams
from starlette.exceptions import HTTPException
from starlette.requests import ClientDisconnect, Request
from starlette.responses import RedirectResponse, Response, StreamingResponse
from starlette.types import Receive, Scope, Send

from artemis.api.config.addresses import DEFAULT_CLUSTER_NAME
from artemis.api.console import canary, coordination, drains, instance, key_versions, losses, tokens
from artemis.api.console.actions import ACTIONS, CAVEATS, perform_action, preview_action
from artemis.api.console.api_client import ApiClient, ConsoleError, Row
from artemis.api.console.content import PageContent, build_url
from artemis.api.console.coordination import KEY_FORM_BYTES_MAX
from artemis.api.console.events import filter_time, timeline_url
from artemis.api.console.formatting import FILTERS, last_use, timestamp
from artemis.api.console.forms import Draft, Form, FormPage, FormResponse
from artemis.api.console.live import ChangeNotifier, until_denied
from artemis.api.console.pages import PAGES
from artemis.api.console.permissions import OPERATIONS
from artemis.api.console.relogin import redirect_once, relogin_url
from artemis.api.console.viewer import COOKIE, Viewer, bearer_header, identify_viewer, may, render_for
from artemis.api.http.auth import authorize, grant_of
from artemis.api.http.compression import COMPRESSED_BYTES_MIN, accepts_gzip
from artemis.api.http.dependencies import Dependencies
from artemis.api.http.requests import ApiRequest
from artemis.api.load.limits import LimitReached, ResourceLimit
from artemis.api.server.request_age import CERTIFICATE
from artemis.api.service.access.guard import Grant
from artemis.api.service.discovery.consistency import is_current

if TYPE_CHECKING:
    from jinja2 import Template

ROOT: Final = "/ui/"
HOME: Final = "./"
COOKIE_S: Final = 12 * 3600
SECRET_CHARACTERS_MAX: Final = 4_000
"""Browsers drop a cookie of more than 4,096 bytes."""
FORM_BYTES_MAX: Final = 16 * 1024
FORM_FIELDS_MAX: Final = 50
AUTHOR_CHARACTERS_MAX: Final = 200
RENDER_CACHE_S: Final = 0.5
RENDER_CACHE_ENTRIES: Final = 32
PACKAGE_DIR: Final = Path(__file__).parent
MEDIA_TYPES: Final = {".css": "text/css", ".js": "text/javascript", ".svg": "image/svg+xml"}
JSON_PATHS: Final = frozenset(
    f"api/{path}"
    for path in (
        "services",
        "instances",
        "machines",
        "lost-services",
        "regions",
        "why",
        "history",
        "outages",
        "traffic",
        "tokens",
        "status/report",
        "checks",
        "status/listeners",
        "status/readers",
        "locks",
        "primaries",
        "keys",
        "keys/get",
    )
)
"""The API paths whose JSON the console serves for its pages' links.

Other paths are excluded: a response may be too large to re-encode in one step, or a proxy may block the path on
purpose.
"""
FORMS: Final[Mapping[str, FormPage]] = {
    **canary.FORMS,
    **coordination.FORMS,
    **instance.FORMS,
    **key_versions.FORMS,
    **losses.FORMS,
    **tokens.FORMS,
}
"""The forms that have a template of their own, by path below ``/ui/``.

The messages shown after a submission are in ``ACTIONS``.
"""
BY_PREFIX: Final = frozenset(
    ("locks", "revoke", "release-lock", "keys", "edit-key", "delete-key", "key-version", "restore-keys")
)
"""Pages that need no ``read`` permission if the viewer's token grants access to some key or lock prefixes."""

HEADERS: Final = {
    "content-security-policy": "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; "
    "connect-src 'self'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'",
    "cache-control": "no-store",
    "referrer-policy": "same-origin",
    "x-content-type-options": "nosniff",
}
"""Sent with every response: no content from other hosts, and no inline scripts or styles."""


class Console:
    """Serves everything below ``/ui/``."""

    def __init__(self, deps: Dependencies, streams: ResourceLimit) -> None:
        """``streams`` limits the number of open event streams."""
        self.live = ChangeNotifier(deps.node)
        self._node = deps.node
        self._now_ms = deps.layer.clock.now_ms
        self._cluster_name = "" if deps.cluster_name == DEFAULT_CLUSTER_NAME else deps.cluster_name
        self._region_id = deps.settings.region_id
        self._resources = deps.resources
        self._guard = deps.layer.guard
        self._streams = streams
        self._responses = deps.responses
        self._renders: dict[tuple[object, ...], asyncio.Future[bytes]] = {}
        self._files = {
            path.name: path.read_bytes() for path in (PACKAGE_DIR / "static").iterdir() if path.suffix in MEDIA_TYPES
        }
        self._templates: dict[str, Template] = {}
        self._compiling = asyncio.Lock()

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        request = Request(scope, receive)
        if request.url.path == f"{ROOT}live":
            await self._stream(request, send)
            return
        async with self._compiling:
            if not self._templates:
                # Compiled on first use: it takes 90 ms, and many nodes never serve the console.
                self._templates = await asyncio.to_thread(self._compile_templates)
        try:
            response = await self._serve(request)
        except ConsoleError as error:
            response = await self._error_page(request, error)
        except ClientDisconnect:
            return  # while sending a form, so nothing was changed
        await response(scope, receive, send)

    def _compile_templates(self) -> dict[str, Template]:
        """Return all templates by file name."""
        from jinja2 import Environment, FileSystemLoader

        environment = Environment(
            loader=FileSystemLoader(PACKAGE_DIR / "templates"), autoescape=True, lstrip_blocks=True, auto_reload=False
        )
        environment.filters |= FILTERS | drains.FILTERS
        environment.filters["time"] = lambda at_ms: timestamp(at_ms, self._now_ms())
        environment.filters["filter_time"] = filter_time
        environment.filters["last_use"] = lambda at_ms: last_use(at_ms, self._now_ms())
        environment.globals |= {"url": build_url, "timeline_url": timeline_url, "static": self._static, "may": may}
        environment.globals |= {"FORM_BYTES_MAX": FORM_BYTES_MAX, "KEY_FORM_BYTES_MAX": KEY_FORM_BYTES_MAX}
        return {name: environment.get_template(name) for name in environment.list_templates()}

    async def _serve(self, request: Request) -> Response:
        """Route a request. Raises ``ConsoleError``."""
        name, query = request.url.path.removeprefix(ROOT), request.query_params
        if name.startswith("static/"):
            return self._file(name.removeprefix("static/"))
        api = self._api(request, query.get("seen", ""))
        if request.method == "POST":
            return await self._post(request, api, name)
        if request.method not in ("GET", "HEAD"):
            raise ConsoleError(HTTPStatus.METHOD_NOT_ALLOWED, f"{request.method}: must be GET or POST")
        if name in ("log-in", "resume"):  # the browser's address after a failed login, or with a draft
            return RedirectResponse(HOME, HTTPStatus.TEMPORARY_REDIRECT, HEADERS)
        if name in JSON_PATHS:
            found = await api.read(name.removeprefix("api/"), **{key: query.getlist(key) for key in query})
            return Response(orjson.dumps(found, option=orjson.OPT_INDENT_2), 200, HEADERS, "application/json")
        if name in ACTIONS:
            return await self._respond(request, await self._form(request, api, name))
        try:
            report = await _report(api, name)
        except ConsoleError:
            if not name and (page := await _page_by_prefix(api)):
                return RedirectResponse(page, HTTPStatus.TEMPORARY_REDIRECT, HEADERS)
            raise
        if name not in PAGES:
            raise ConsoleError(HTTPStatus.NOT_FOUND, f"Page not found: {request.url.path!r}.")
        try:
            return await self._respond(request, await self._page(request, api, name, report))
        except ConsoleError as error:
            if query and error.status in (HTTPStatus.BAD_REQUEST, HTTPStatus.FORBIDDEN):
                with suppress(ConsoleError):
                    body = await self._refused_filter(request, api, name, report, error.message)
                    return await self._respond(request, body, error.status)
            raise

    async def _refused_filter(self, request: Request, api: ApiClient, name: str, report: Row, cause: str) -> bytes:
        """Render the filter form of a page with what was typed, and why it was refused.

        The template needs data, so it gets that of the unfiltered page, which the style sheet hides.
        """
        page, typed = PAGES[name], request.query_params
        fields = dict((await page(api, QueryParams(id=typed.get("id", "")))).fields)
        if "listing" in fields:
            filters = tuple(each for each in typed.multi_items() if each[0] not in ("id", "after"))
            fields["listing"] = replace(fields["listing"], params=filters)
        content = PageContent({**fields, "failure": cause, "is_filter_refused": True})
        # With a state, the page is live once the filter has been corrected in place.
        return self._render(request, report, page.__name__, content, self.live.state())

    async def _form(
        self, request: Request, api: ApiClient, name: str, draft: Form | None = None, **notes: object
    ) -> bytes:
        """Render the form of an action, filled in with ``draft``. ``notes`` are further variables of its template."""
        report, query = await _report(api, name), draft
        if query is None:
            # The effect of a change can depend on its author, so the preview needs the name that will be submitted.
            query = {"by": (self._viewer(request).name or "")[:AUTHOR_CHARACTERS_MAX], **request.query_params}
        if name in FORMS:
            resume = None if draft is None else FORMS[name].resume
            content = await (resume or FORMS[name].show)(api, query)
        elif report.get("leader_id"):
            content = await preview_action(api, name, query)
        else:
            content = PageContent({"action": name})
        content = content._replace(fields={**content.fields, **notes})
        return self._render(request, report, _template_of(name), content, query=query, is_submitted=draft is not None)

    async def _page(self, request: Request, api: ApiClient, name: str, report: Row) -> bytes:
        """Render a page. After a change all its viewers reload at once, so identical requests share one rendering."""
        page, state = PAGES[name], self.live.state()

        async def render() -> bytes:
            return self._render(request, report, page.__name__, await page(api, request.query_params), state)

        # Share only among viewers with the same permissions: the same token, address and certificate.
        client = request.client.host if request.client is not None else None
        viewer = tuple(self._viewer(request).credentials), client, tuple(request.scope.get(CERTIFICATE, ()))
        key = state, self._guard.authorizer.policy_version(), str(request.url), viewer
        if key not in self._renders:
            if len(self._renders) == RENDER_CACHE_ENTRIES:
                return await render()
            self._renders[key] = asyncio.ensure_future(render())
            asyncio.get_running_loop().call_later(RENDER_CACHE_S, self._renders.pop, key)
        return await asyncio.shield(self._renders[key])

    def _render(
        self,
        request: Request,
        report: Row,
        template: str,
        shown: PageContent,
        state: str = "",
        *,
        query: Form | None = None,
        is_submitted: bool = False,
    ) -> bytes:
        """Render ``template``.

        ``state``: the node's state fingerprint, for pages that update live. ``query``: the fields of a form, which
        the template gets in place of the query parameters.
        """
        if query is None:
            query = request.query_params
        viewer, serving = self._viewer(request), self._node.serving_status()
        text = render_for(
            viewer,
            self._templates[f"{template}.html"],
            shown.fields,
            shown=shown,
            report=report,
            # For viewers without the report. ``/readyz`` tells anybody as much.
            serving=serving,
            is_current=is_current(serving),
            cluster=self._cluster_name,
            region=self._region_id if report else "",
            state=state,
            query=query,
            page=template,
            root="../" * request.scope["path"].removeprefix(ROOT).count("/"),
            here=_return_page(request),
            has_token=COOKIE in request.cookies,
            # Reloading a returned form would lose its input, so it must work again as soon as there is a leader.
            can_submit=is_submitted or not report or bool(report.get("leader_id")),
            done=ACTIONS.get(query.get("done", "")),
            caveat=CAVEATS.get(query.get("done", "")),
            now_ms=self._now_ms(),
        )
        return text.encode()

    async def _respond(self, request: Request, body: bytes, status: int = HTTPStatus.OK) -> Response:
        headers = {**HEADERS, "vary": "accept-encoding"}
        if len(body) >= COMPRESSED_BYTES_MIN and accepts_gzip(request.headers.get("accept-encoding", "").encode()):
            headers["content-encoding"] = "gzip"
            body = await self._responses.compressed([body])
        return Response(body, status, headers, "text/html")

    async def _error_page(self, request: Request, error: ConsoleError) -> Response:
        """Render an error. The page shows only what the viewer is permitted to see."""
        try:
            report = await self._api(request).read("status/report")
        except ConsoleError:
            report = {}
        # Show the login form also to a viewer whose JWT matches no token: they may have a token secret to enter.
        viewer, fields = self._viewer(request), dict[str, object](message=error.message)
        fields["draft"] = getattr(request.state, "draft", None)
        lacks_token = error.status == HTTPStatus.FORBIDDEN and viewer.is_unmatched
        if viewer.principal is not None:
            fields["claims"] = self._guard.authorizer.authenticator.unmatched_claims(viewer.principal)
        if error.status == HTTPStatus.UNAUTHORIZED and (url := relogin_url(request, viewer, _return_page(request))):
            if (redirect := redirect_once(request, url)) is not None:
                return redirect
            fields["relogin_url"] = url
        template = "log_in" if error.status == HTTPStatus.UNAUTHORIZED or lacks_token else "error"
        body = self._render(request, report, template, PageContent(fields))
        return await self._respond(request, body, error.status)

    async def _post(self, request: Request, api: ApiClient, name: str) -> Response:
        if is_cross_site(request.headers):
            raise ConsoleError(HTTPStatus.FORBIDDEN, "This form was submitted by another site. Nothing was changed.")
        # ``log-in`` and ``resume`` carry the draft of the form that their query names. Neither submits it.
        action = request.query_params.get("form", "") if name in ("log-in", "resume") else name
        form = await (self._read_key_form(request) if action == "edit-key" else self._read_form(request))
        # Beside a draft, the login's field is not called "token", because drafts use that name. No page may repeat it.
        secret = form.pop("secret", "") if action else form.pop("token", "")
        if action in ACTIONS:
            request.state.draft = Draft(action, form)
        if name == "log-in":
            return await self._log_in(request, secret.strip(), form.get("next", ""))
        if name == "log-out":
            response = RedirectResponse(HOME, HTTPStatus.SEE_OTHER, HEADERS)
            response.set_cookie(COOKIE, "", max_age=0, path=None)
            return response
        if action not in ACTIONS:
            raise ConsoleError(HTTPStatus.NOT_FOUND, f"{request.url.path} does not accept forms.")
        if name == "resume":
            return await self._respond(request, await self._form(request, api, action, form, is_resumed=True))
        try:
            return await self._submit(request, api, action, form)
        except ConsoleError as error:
            if error.status != HTTPStatus.UNAUTHORIZED:
                failure = error.message
                if error.status == HTTPStatus.SERVICE_UNAVAILABLE and not api.may_have_written:
                    failure = f"Nothing was changed: {failure}"
                with suppress(ConsoleError):
                    # With a new client, whose reads need no quorum.
                    body = await self._form(request, self._api(request), action, form, failure=failure)
                    return await self._respond(request, body, error.status)
            raise

    async def _submit(self, request: Request, api: ApiClient, name: str, form: Form) -> Response:
        # Read the report before the action: a viewer who replaces their own token cannot read it afterwards, but must
        # still get the page with the new secret.
        report = await _report(api, name)
        # A change must not be based on a stale read. A restore, for example, could bring back a purged value.
        api.require_current()
        result = await (FORMS[name].submit(api, form) if name in FORMS else perform_action(api, name, form))
        if not isinstance(result, FormResponse):
            return RedirectResponse(result, HTTPStatus.SEE_OTHER, HEADERS)
        body = self._render(request, report, _template_of(name), result.content, query=form, is_submitted=True)
        return await self._respond(request, body, result.status)

    async def _read_body(self, request: Request, bytes_max: int, *, decompress: bool = True) -> bytes:
        """Read a body within the limits of the API. Raises ``ConsoleError``."""
        try:
            api_request = ApiRequest(request.scope, request.receive, self._resources)
            return await api_request.read_body(bytes_max, decompress=decompress)
        except HTTPException as exc:
            if exc.status_code == HTTPStatus.REQUEST_ENTITY_TOO_LARGE:
                raise ConsoleError(exc.status_code, f"A form may have at most {bytes_max} bytes.") from None
            raise ConsoleError(exc.status_code, f"Nothing was changed: {exc.detail}") from None
        except LimitReached as exc:
            raise ConsoleError(HTTPStatus.SERVICE_UNAVAILABLE, f"Nothing was changed: {exc.message}") from None

    async def _read_form(self, request: Request) -> dict[str, str]:
        """Parse a URL-encoded form. Raises ``ConsoleError`` if it is too large."""
        body = await self._read_body(request, FORM_BYTES_MAX, decompress=False)
        try:
            return dict(parse_qsl(body.decode("latin-1"), keep_blank_values=True, max_num_fields=FORM_FIELDS_MAX))
        except ValueError as exc:
            raise ConsoleError(HTTPStatus.BAD_REQUEST, f"A form may have at most {FORM_FIELDS_MAX} fields.") from exc

    async def _read_key_form(self, request: Request) -> dict[str, str]:
        """Parse the editor's ``text/plain`` form: a ``name=text`` line for each field, of which ``value`` is the last.

        The form is not URL-encoded, because percent-decoding a large value would block the event loop.
        """
        body = await self._read_body(request, KEY_FORM_BYTES_MAX)
        try:
            head, found, value = body.decode().partition("\r\nvalue=")
        except UnicodeDecodeError:
            raise ConsoleError(HTTPStatus.BAD_REQUEST, "Nothing was changed: the form must be UTF-8.") from None
        if not (found and value.endswith("\r\n")):
            raise ConsoleError(HTTPStatus.BAD_REQUEST, "Nothing was changed: the form must be sent as text/plain.")
        lines = [line.partition("=") for line in head.split("\r\n", FORM_FIELDS_MAX)]
        return {**{name: text for name, _, text in lines}, "value": value.removesuffix("\r\n")}

    async def _log_in(self, request: Request, secret: str, page: str) -> Response:
        """Validate the token and store it in a cookie that scripts cannot read and other sites' forms cannot send."""
        request.state.next = page
        if len(secret) > SECRET_CHARACTERS_MAX:
            raise ConsoleError(HTTPStatus.UNAUTHORIZED, "this token is too long for a cookie; log in through a proxy")
        if not (secret and secret.isascii() and secret.isprintable()):
            raise ConsoleError(HTTPStatus.UNAUTHORIZED, "this is not a valid token")
        # ``whoami`` rejects an invalid token even if access control is off.
        api = ApiClient(request.app, self._guard, request.scope, [bearer_header(secret)], self._now_ms())
        await api.read("whoami")
        if draft := getattr(request.state, "draft", None):
            # With 307 the browser sends the draft again, now with the cookie.
            response = RedirectResponse(build_url("resume", form=draft.action), HTTPStatus.TEMPORARY_REDIRECT, HEADERS)
        else:
            page = _local_page(page)
            if page.partition("?")[0] not in BY_PREFIX:
                page = await _page_by_prefix(api) or page
            response = RedirectResponse(page, HTTPStatus.SEE_OTHER, HEADERS)
        # Behind a proxy that terminates TLS, the scheme here is http, but the Origin header still says https.
        secure = request.url.scheme == "https" or request.headers.get("origin", "").startswith("https://")
        # Without a path, browsers scope the cookie to the console's directory, including a proxy's prefix.
        # With "lax" they also send it when they follow a link from another site. No GET changes anything.
        response.set_cookie(COOKIE, secret, COOKIE_S, path=None, secure=secure, httponly=True, samesite="lax")
        return response

    async def _stream(self, request: Request, send: Send) -> None:
        client, grant = self._resources.client_of(request.scope), self._grant_of(request)
        self._streams.acquire(client)
        try:
            shown = request.headers.get("last-event-id") or request.query_params.get("state", "")
            headers = {**HEADERS, "x-accel-buffering": "no"}
            events = self.live.events(shown)
            body = events if grant is None else until_denied(self._guard, grant, events)
            await StreamingResponse(body, 200, headers, "text/event-stream")(request.scope, request.receive, send)
        finally:
            self._streams.release(client)

    def _grant_of(self, request: Request) -> Grant | None:
        """Return the viewer's permission to see pages, or None if a viewer without a token is refused.

        Raises ``HTTPException`` if the viewer has sent a token and is refused.
        """
        viewer = self._viewer(request)
        headers = viewer.credentials
        # A token for keys or locks only has live pages too.
        operation = OPERATIONS[next(filter(viewer.may, ("view", "view-keys", "view-locks")), "view")]
        scope = {**request.scope, "headers": headers}
        try:
            authorize(self._guard, scope, operation)
        except HTTPException:
            if headers:
                raise
            return None
        return grant_of(self._guard, scope, operation)

    def _api(self, request: Request, seen: str = "") -> ApiClient:
        credentials = self._viewer(request).credentials
        return ApiClient(request.app, self._guard, request.scope, credentials, self._now_ms(), seen)

    def _viewer(self, request: Request) -> Viewer:
        return identify_viewer(self._guard.authorizer, request)

    def _file(self, name: str) -> Response:
        if name not in self._files:
            raise ConsoleError(HTTPStatus.NOT_FOUND, f"File not found: {name!r}.")
        headers = {**HEADERS, "cache-control": "max-age=31536000, immutable"}
        return Response(self._files[name], 200, headers, MEDIA_TYPES[Path(name).suffix])

    def _static(self, name: str) -> str:
        """Return the URL of a static file. It includes a checksum, because browsers cache these files indefinitely."""
        return f"static/{name}?{crc32(self._files[name]):x}"


async def _report(api: ApiClient, page: str) -> Row:
    """The node's status report, which the layout of every page shows.

    Empty if the viewer may see a ``BY_PREFIX`` page but not the report.
    """
    try:
        return await api.read("status/report")
    except ConsoleError as error:
        if error.status == HTTPStatus.FORBIDDEN and page in BY_PREFIX:
            return {}
        raise


async def _page_by_prefix(api: ApiClient) -> str | None:
    """The first page for a viewer who may see only keys or locks. None for any other viewer."""
    with suppress(ConsoleError):
        identity = await api.read("whoami")
        if identity["access"] == "enforce" and identity["right"] == "none" and identity["tokens"]:
            has_keys = any(token.get("read_keys") or token.get("write_keys") for token in identity["tokens"])
            if has_keys or any(token.get("locks") for token in identity["tokens"]):
                return "keys" if has_keys else "locks"
    return None


def _template_of(action: str) -> str:
    return FORMS[action].show.__name__ if action in FORMS else "confirm"


def is_cross_site(headers: Mapping[str, str]) -> bool:
    """Whether a form was submitted by another site (CSRF).

    Non-browser clients can forge these headers, but lack the viewer's cookie.
    """
    site = headers.get("sec-fetch-site")
    if site is not None:
        return site not in ("same-origin", "none")
    origin = headers.get("origin")
    return origin is not None and origin.partition("://")[2] != headers.get("host")


def _return_page(request: Request) -> str:
    """Return the page to show after logging in: the current one or, for a POST, the one with the form."""
    url = str(request.url) if request.method != "POST" else request.headers.get("referer", "")
    return _local_page(getattr(request.state, "next", None) or url)


def _local_page(url: str) -> str:
    """Reduce a URL to a relative link to a console page, so that a redirect to it cannot leave the console."""
    path, separator, query = url.partition("?")
    name = path.rpartition("/")[2]
    return name + separator + quote(query, safe="%&=+") if name and (name in PAGES or name in ACTIONS) else HOME
