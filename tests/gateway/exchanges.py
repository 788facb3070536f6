"""Random requests and ways to split them, and a strict reader of responses."""

import json
import re
from itertools import pairwise

import attrs

STATUS_LINE = re.compile(rb"HTTP/1\.1 (\d{3}) [ -~]*\r\n")
HEADER_LINE = re.compile(rb"([a-z0-9-]+): ([ -~]*)\r\n", re.IGNORECASE)
H2C_OFFER = ("Connection: Upgrade, HTTP2-Settings", "Upgrade: h2c", "HTTP2-Settings: AAMAAABkAARAAAAAAAIAAAAA")
REQUEST_AS_BODY = b"0\r\n\r\nGET /healthz HTTP/1.1\r\nHost: localhost\r\n\r\n"
BODY_SIZES = (0, 1, 256, 256, 3000, 16 << 10, (16 << 10) + 1, 70_000)
KEYS = ("a", "a", "b", "b/c", "b//c", "%FF%00", "%2F", "a+b%20c", "absent")
READ_QUERIES = ("", "", "policy=stale", "policy=stale", "max_age=60", "policy=linearizable&timeout=60")
WRITE_QUERIES = ("", "", "", "if_absent=true", "if_revision=1", "timeout=60")
BAD_QUERIES = ("policy=new", "policy=stale&policy=stale", "unknown=1", "timeout=-1", "max_age", "%zz", "&")
OTHER_TARGETS = ("/", "/healthz", "/ui", "/ui/", "/ui/static/absent", "/absent", "/v1/kv/", "/v1/watch?token=x", "//")
HEADERS = (
    "Accept: */*",
    "Accept: text/event-stream",
    "accept-encoding: gzip",
    "Connection: keep-alive",
    "Content-Encoding: gzip",
    "Content-MD5: AAAAAAAAAAAAAAAAAAAAAA==",
    "Content-Type: text/plain",
    "Cookie: " + "c" * 3000,
    "Expect: 100-continue",
    "If-Match: *",
    'If-Match: "1"',
    "If-Modified-Since: Sat, 01 Jan 2050 00:00:00 GMT",
    "If-None-Match: *",
    'IF-NONE-MATCH: "1"',
    'If-Range: "1"',
    "If-Unmodified-Since: 0",
    "Origin: http://foreign.example",
    "Origin: http://localhost",
    "Range: bytes=1-2",
    "Range:bytes=99999-",
    "Sec-Fetch-Site: cross-site",
    "X-Empty:",
    "X-HTTP-Method-Override: DELETE",
)


@attrs.frozen
class Request:
    method: str
    target: str
    headers: tuple[str, ...] = ()
    body: bytes | None = None
    is_chunked: bool = False
    host: str = "localhost"
    version: str = "1.1"
    offers_h2c: bool = False

    @property
    def ends_connection(self):
        return self.version == "1.0" or "Connection: close" in self.headers

    def encode(self, random):
        lines = [f"{self.method} {self.target} HTTP/{self.version}", f"Host: {self.host}", *self.headers]
        lines += H2C_OFFER if self.offers_h2c else ()
        body = self.body or b""
        if self.is_chunked:
            lines.append("Transfer-Encoding: chunked")
            body = _chunked(random, body)
        elif self.body is not None:
            lines.append(f"Content-Length: {len(body)}")
        return "\r\n".join([*lines, "", ""]).encode() + body


def _chunked(random, body):
    sizes = (b"%x", b"%X", b"00%x", b"%x;name=value")
    chunks = [random.choice(sizes) % len(piece) + b"\r\n" + piece + b"\r\n" for piece in split(random, body)]
    return b"".join([*chunks, b"0\r\n", random.choice((b"", b"X-Trailer: 1\r\n")), b"\r\n"])


def split(random, data):
    """Return ``data`` in nonempty pieces. Many cuts are beside a line ending, where a parser changes its state."""
    endings = [found.start() for found in re.finditer(rb"\r\n", data)] or [0]
    cuts = {0, len(data)}
    for _ in range(random.choice((0, 1, 2, 5, 12))):
        cut = random.choice((random.randint(0, len(data)), random.choice(endings) + random.randint(-1, 3)))
        cuts.add(min(max(cut, 0), len(data)))
    return [data[start:end] for start, end in pairwise(sorted(cuts))]


def random_request(random, prefix, sizes=BODY_SIZES):
    """Return a well-framed request, which the gateway may still refuse. Its keys begin with ``prefix``."""
    method, target, body = _random_operation(random, prefix, sizes)
    headers = tuple(random.choices(HEADERS, k=random.choice((0, 0, 0, 1, 1, 3))))
    if target == "/v1/batch":
        headers += ("Content-Type: application/json",)
    if random.random() < 0.05:
        target += "&?"["?" not in target] + random.choice(BAD_QUERIES)
    if random.random() < 0.05:
        target = random.choice((f"http://localhost{target}", f"{target}#fragment"))
    if body is None and random.random() < 0.08:
        body = random.choice((b"", REQUEST_AS_BODY))
    request = Request(method, target, headers, body, is_chunked=body is not None and random.random() < 0.4)
    variants = (
        {},
        {"offers_h2c": True},
        {"host": "foreign.example"},
        {"headers": (*headers, "Connection: close")},
        {"version": "1.0", "is_chunked": False},
    )
    return attrs.evolve(request, **random.choices(variants, (30, 4, 1, 1, 1))[0])


def _random_operation(random, prefix, sizes):
    key = prefix + random.choice(KEYS)
    read, write = random.choice(READ_QUERIES), random.choice(WRITE_QUERIES)
    value = random.choice((REQUEST_AS_BODY, *[random.randbytes(random.choice(sizes))] * 3))
    batch = json.dumps({"operations": [{"op": "put", "key": prefix + "b", "value": "batch"}]}).encode()
    operations = (
        (10, "GET", f"/v1/kv/{key}?{read}", None),
        (2, "HEAD", f"/v1/kv/{key}?{read}", None),
        (1, "GET", f"/v1/kv?key={key}&{read}", None),
        (8, "PUT", f"/v1/kv/{key}?{write}", value),
        (1, "DELETE", f"/v1/kv/{key}", None),
        (1, "POST", f"/v1/add/{prefix}counter?by=2", None),
        (1, "POST", "/v1/batch", random.choice((batch, batch, batch[:-1]))),
        (1, "GET", f"/v1/{random.choice(('kv', 'children', 'count'))}?prefix={prefix}", None),
        (1, "HEAD", f"/v1/watch/{key}", None),
        (1, random.choice(("OPTIONS", "PATCH", "POST")), f"/v1/kv/{key}", None),
        (2, random.choice(("GET", "HEAD")), random.choice(OTHER_TARGETS), None),
    )
    _, method, target, body = random.choices(operations, [each[0] for each in operations])[0]
    return method, target.rstrip("?&"), body


@attrs.frozen
class StrictResponse:
    status: int
    headers: dict[str, str]
    body: bytes


def read_head(file):
    """Return the status and headers of the next final response. Unlike ``http.client``, this tolerates no error."""
    line = file.readline()
    status = STATUS_LINE.fullmatch(line)
    assert status, line
    headers = {}
    while (line := file.readline()) != b"\r\n":
        header = HEADER_LINE.fullmatch(line)
        assert header, line
        name, text = header[1].decode().lower(), header[2].decode()
        assert name not in headers or name == "www-authenticate", line
        headers[name] = f"{headers[name]}, {text}" if name in headers else text
    return read_head(file) if status[1] == b"100" else (int(status[1]), headers)


def read_chunk(file):
    line = file.readline()
    assert re.fullmatch(rb"[0-9a-f]+\r\n", line), line
    chunk = file.read(int(line, 16))
    assert file.read(2) == b"\r\n"
    return chunk


def read_strictly(file, method):
    status, headers = read_head(file)
    assert not {"content-length", "transfer-encoding"} <= headers.keys()
    if method == "HEAD" or status == 304:
        body = b""
    elif "content-length" in headers:
        body = file.read(int(headers["content-length"]))
        assert len(body) == int(headers["content-length"])
    else:
        assert headers["transfer-encoding"] == "chunked"
        body = b"".join(iter(lambda: read_chunk(file), b""))
    return StrictResponse(status, headers, body)
