"""The handlers of the routes below ``/ui``. The key browser has none: it uses ``/v1/kv`` and ``/v1/watch``."""

from __future__ import annotations

from functools import cache
from importlib.resources import files
from typing import Final
from urllib.parse import unquote

import attrs

from shardraft.access.roles import Principal
from shardraft.errors import Unavailable
from shardraft.gateway.access_tokens import AccessToken
from shardraft.gateway.exchange import TEXT, HttpRequest, HttpResponse, Problem, json_response
from shardraft.gateway.keys import listing_slot
from shardraft.gateway.ui.lock_list import list_locks
from shardraft.reporting import text_field
from shardraft.requests.kinds import Right

_MEDIA_TYPES: Final = {"html": "text/html", "css": "text/css", "js": "text/javascript", "svg": "image/svg+xml"}
# The Content-Security-Policy of the status page. It requires Trusted Types but allows no Trusted Types policy, so the
# browser itself refuses to parse any string as markup.
_POLICY: Final = (
    b"default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; base-uri 'none'; "
    b"form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'"
)
_HEADERS: Final = ((b"content-security-policy", _POLICY), (b"referrer-policy", b"same-origin"))


@cache
def _static_files() -> dict[str, HttpResponse]:
    """Return the responses for all static files, by file name.

    The files are read once, so that no request names a path on disk, and an in-place upgrade cannot mix two versions.
    """
    return {
        file.name: HttpResponse(200, f"{media_type}; charset=utf-8", file.read_bytes(), _HEADERS)
        for file in (files("shardraft.gateway.ui") / "static").iterdir()
        if (media_type := _MEDIA_TYPES.get(file.name.rpartition(".")[2]))
    }


async def redirect(request: HttpRequest) -> HttpResponse:
    """Redirect to ``ui/``. The location is relative, because a proxy may add a path prefix unknown to the gateway."""
    return HttpResponse(307, TEXT, b"the status page is at ui/\n", [(b"location", b"ui/")])


async def page(request: HttpRequest) -> HttpResponse:
    return _static_files()["index.html"]


async def static_file(request: HttpRequest) -> HttpResponse:
    response = _static_files().get(unquote(request.path).rpartition("/ui/static/")[2])
    if response is None:
        raise Problem(404, "not_found", "the status page has no such file; reload the page")
    return response


async def cluster(request: HttpRequest) -> HttpResponse:
    caller = request.caller
    with_placement = not caller or bool(caller.prefixes[Right.PLAN])
    document = await request.backend.survey.document(with_placement=with_placement)
    if not with_placement and isinstance(caller, AccessToken):
        document["placement"] = {"error": "your access token needs the admin role"}
    # The survey is shared, but these warnings depend on the caller, who must not learn of other tenants' tokens.
    warnings = map(attrs.asdict, request.backend.access_findings(request))
    document["health"] = document["health"] | {"findings": [*document["health"]["findings"], *warnings]}
    prefixes = [text_field("prefix", each) for each in _readable_prefixes(request)]
    return json_response(document | {"viewer": caller and _viewer_of(caller), "prefixes": prefixes})


def _viewer_of(caller: Principal | AccessToken) -> dict[str, object]:
    """Summarize ``caller`` for display: its name and its highest role."""
    return {"cluster": caller.name if isinstance(caller, AccessToken) else caller.cluster, "role": caller.role}


def _readable_prefixes(request: HttpRequest) -> list[bytes]:
    """Return the prefixes that both the caller and the gateway may read, in the order of the caller's grants."""
    credentials = request.backend.credentials
    granted = request.caller.prefixes[Right.READ] if request.caller else (b"",)
    limits = credentials.certificate.principal.prefixes[Right.READ] if credentials else (b"",)
    common = dict.fromkeys(
        max(one, other) for one in granted for other in limits if one.startswith(other) or other.startswith(one)
    )
    return [each for each in common if not any(each != other and each.startswith(other) for other in common)]


async def locks(request: HttpRequest) -> HttpResponse:
    if (await request.backend.survey.view()).shard_map is None:
        raise Unavailable("cannot list locks: no host is reachable")
    async with listing_slot(request):
        return json_response(await list_locks(request.router, request.key))
