"""The exchanges of the differential test. Text stands for its bytes in Latin-1."""

import random
import string
from dataclasses import dataclass, field

CURL = ["curl --http1.0", "curl --http1.1", "curl --http2"]
ALL = [*CURL, "python", "node", "node http2"]
HTTP11 = ["curl --http1.1", "python", "node"]
STREAMING = [client for client in ALL if client != "curl --http1.0"]
TOKEN = string.ascii_letters + string.digits + "!#$%&'*+-.^_`|~"
VISIBLE = string.ascii_letters + string.digits + string.punctuation


def payload(size):
    return random.Random(size).randbytes(size)


def lines(fields):
    return "".join(f"{name}: {value}\r\n" for name, value in fields)


@dataclass
class Reply:
    status: str = "200 OK"
    headers: list = field(default_factory=list)
    size: int = 5
    # "length", "chunked" or "close"; or "none" if `raw_headers` have it.
    framing: str = "length"
    raw_headers: str = ""
    trailers: list = field(default_factory=list)
    informational: str = ""
    # Whether the server responds without reading the request's body.
    early: bool = False
    # Whether the server accepts an upgrade, and then returns one line in upper case.
    upgrade: bool = False

    def script(self, method):
        """Returns the instructions for the server, with one response for HTTP/1.1 and one for HTTP/1.0."""
        return {"new": self.informational + self.encode(method, self.framing), "early": self.early, "upgrade": self.upgrade,
                "old": self.encode(method, self.framing.replace("chunked", "close")), "closes": self.early or self.framing == "close"}

    def encode(self, method, framing):
        body = payload(self.size).decode("latin-1")
        head = f"HTTP/1.1 {self.status}\r\n{lines(self.headers)}{self.raw_headers}"
        if self.early or framing == "close":
            head += "Connection: close\r\n"
        if self.status[:3] in ("204", "304"):
            return f"{head}\r\n"
        if framing == "length":
            head += f"Content-Length: {self.size}\r\n"
        elif framing == "chunked":
            head += "Transfer-Encoding: chunked\r\n"
            step = self.size // 7 + 1
            chunks = [body[start:start + step] for start in range(0, self.size, step)]
            body = "".join(f"{len(it):X}\r\n{it}\r\n" for it in chunks) + f"0\r\n{lines(self.trailers)}\r\n"
        return f"{head}\r\n{'' if method == 'HEAD' else body}"


@dataclass
class Case:
    name: str
    clients: list = field(default_factory=lambda: ALL)
    method: str = "GET"
    target: str = "/"
    headers: list = field(default_factory=list)
    # The size of the request's body, if it has one.
    size: int | None = None
    chunked: bool = False
    # For the client "socket": what follows the headers.
    raw_body: str = ""
    reply: Reply = field(default_factory=Reply)


def utf8(text):
    return text.encode().decode("latin-1")


def targets():
    for target in ['/?q={"a":1}', "/?q=a>1", "/<a>/`b`", "/a|b^c[d]{e}\\f?g|^[]{}\\`", "//a//b/./c/", "/a/../b", "/a%2Fb%2f%25?%zz%", "/a?",
                   "/a;b=c,d?e?f", "/" + "long" * 1500, "/.well-known/acme-challenge/of-the-task"]:
        yield Case(f"target {target[:40]}", target=target)
    for target in [utf8("/é?ü=ß"), "/\xe9?\xfc", "/a#b"]:
        yield Case(f"target {target!a}", ["socket"], target=target)
    yield Case("OPTIONS *", ["socket"], "OPTIONS", "*")
    yield Case("CONNECT", ["socket"], "CONNECT", "shop.example:443")
    yield Case("an absolute target", ["socket"], target="https://shop.example/a?b")


def request_headers():
    yield Case("many request headers", headers=[(f"X-{n}", "a") for n in range(300)])
    yield Case("too many request headers", ["python"], headers=[(f"X-{n}", "a") for n in range(1100)])
    yield Case("a large cookie", headers=[("Cookie", "a=" + "b" * 15_000)])
    yield Case("repeated headers", headers=[("X-A", "1"), ("X-B", "2"), ("X-A", "3"), ("Cookie", "a=1"), ("Cookie", "b=2")])
    yield Case("odd request headers", headers=[("X_Under.score", "a"), ("x-MiXeD", "a\tb  c"), ("SOAPAction", '""'), ("X-Empty", "")])
    yield Case("request headers beyond ASCII", [*CURL, "python"], headers=[("X-Latin", "\xe9"), ("X-Utf", utf8("é€"))])
    yield Case("credentials", headers=[("Authorization", "Bearer a"), ("Proxy-Authorization", "Basic YTpi")])
    claims = ["X-Forwarded-For", "X_Forwarded_For", "X-Forwarded-User", "X-Forwarded-Proto", "X-Real-IP", "Forwarded", "X-Original-URL", "Proxy"]
    yield Case("forwarding headers", headers=[(name, "forged") for name in claims])
    yield Case("hop-by-hop headers", HTTP11, headers=[("Connection", "X-Hop"), ("X-Hop", "a"), ("Keep-Alive", "timeout=5")],
               reply=Reply(headers=[("Connection", "X-Hop"), ("X-Hop", "a"), ("Keep-Alive", "timeout=5")]))
    yield Case("invalid: a space before a colon", ["socket"], headers=[("X-A ", "b")])
    yield Case("invalid: a folded header", ["socket"], headers=[("X-A", "b\r\n c")])
    yield Case("invalid: two hosts", ["socket"], headers=[("Host", "auth.example")])


def uploads():
    large = 8 << 20
    chunks = "3;a=b\r\nabc\r\n0\r\n"
    chunked = ("Transfer-Encoding", "chunked")
    yield Case("an empty POST", method="POST", size=0)
    yield Case("a GET with a body", size=10)
    yield Case("a GET with chunks", STREAMING, size=10, chunked=True)
    yield Case("large bodies", method="PUT", size=large, reply=Reply(size=1 << 20))
    yield Case("100 Continue", ["curl --http1.1", "curl --http2"], "PUT", headers=[("Expect", "100-continue")], size=100_000)
    for status in ["413 Too Large", "401 Unauthorized"]:
        yield Case(f"an early {status}", method="POST", size=large, reply=Reply(status, early=True))
    yield Case("over max-body", method="POST", target="/small", size=large)
    for name, declared in [("declared", [("Trailer", "X-Sum")]), ("undeclared", [])]:
        yield Case(f"{name} request trailers", ["socket"], "POST", headers=[chunked, *declared], raw_body=f"{chunks}X-Sum: 1\r\n\r\n")
    yield Case("ambiguous: two lengths", ["socket"], "POST", headers=[("Content-Length", "4"), ("Content-Length", "3")], raw_body="abcd")
    yield Case("ambiguous: a signed length", ["socket"], "POST", headers=[("Content-Length", "+3")], raw_body="abc")
    yield Case("ambiguous: a length and chunks", ["socket"], "POST", headers=[("Content-Length", "3"), chunked], raw_body=f"{chunks}\r\n")
    for coding in ["chunked, identity", "gzip, chunked"]:
        yield Case(f"ambiguous: {coding}", ["socket"], "POST", headers=[("Transfer-Encoding", coding)], raw_body=f"{chunks}\r\n")


def responses():
    hints = "HTTP/1.1 103 Early Hints\r\nLink: </a.css>; rel=preload\r\n\r\n"
    yield Case("many response headers", reply=Reply(headers=[(f"X-{n}", "a") for n in range(300)]))
    yield Case("cookies", reply=Reply(headers=[("Set-Cookie", "a=" + "b" * 12_000), ("Set-Cookie", "c=d, e")]))
    yield Case("odd response headers", reply=Reply("299 Fine by me", [("x_MiXeD", "\xe9"), ("ETag", 'W/"a"'), ("X-Empty", ""), ("Server", "a"),
                                                                     ("Date", "Thu, 01 Jan 2015 00:00:00 GMT")]))
    yield Case("a redirect", reply=Reply("302 Found", [("Location", "http://shop.example:8000/a")]))
    yield Case("repaired: a space before a colon", CURL, reply=Reply(raw_headers="X-A : b\r\n"))
    yield Case("repaired: a folded header", ["python"], reply=Reply(raw_headers="X-A: b\r\n c\r\n"))
    yield Case("equal lengths", CURL, reply=Reply(raw_headers="Content-Length: 5\r\n"))
    yield Case("ambiguous: two response lengths", CURL, reply=Reply(raw_headers="Content-Length: 4\r\n"))
    yield Case("early hints", [*CURL, "node", "node http2"], reply=Reply(informational=hints))
    yield Case("102 Processing", ["curl --http1.1", "node http2"], reply=Reply(informational="HTTP/1.1 102 Processing\r\n\r\n"))
    for framing in ["length", "chunked", "close"]:
        yield Case(f"HEAD with {framing}", method="HEAD", reply=Reply(framing=framing))
        yield Case(f"a response with {framing}", reply=Reply(framing=framing, size=100_000))
    yield Case("304 with a length", reply=Reply("304 Not Modified", [("Content-Length", "5")]))
    for name, asked in [("requested", [("TE", "trailers")]), ("unrequested", [])]:
        reply = Reply(headers=[("Trailer", "X-Sum")], framing="chunked", trailers=[("X-Sum", "1")])
        yield Case(f"{name} response trailers", ["node", "node http2"], headers=asked, reply=reply)


def upgrades():
    for method, protocol in [("GET", "websocket"), ("GET", "DERP"), ("POST", "tailscale-control-protocol"), ("POST", "SPDY/3.1"), ("GET", "h2c")]:
        yield Case(f"upgrade to {protocol}", ["socket"], method, headers=[("Connection", "Upgrade"), ("Upgrade", protocol)], reply=Reply(upgrade=True))
    yield Case("a declined upgrade", HTTP11, headers=[("Connection", "Upgrade"), ("Upgrade", "websocket")], reply=Reply("426 Upgrade Required"))


def generated(seed, count):
    rng = random.Random(seed)

    def text(alphabet, longest):
        return "".join(rng.choices(alphabet, k=rng.randint(1, longest)))

    def fields():
        names = [f"X{n}{text(TOKEN, 12)}" for n in range(rng.choice([1, 3, 10, 120]))]
        return [(rng.choice(names), " ".join(text(VISIBLE, 20) for _ in range(rng.randint(1, 3)))) for _ in names]

    def size():
        return rng.choice([0, 1, 16_384, 65_536, rng.randrange(2000), rng.randrange(400_000)])

    for number in range(count):
        client = rng.choice(ALL)
        method = rng.choice(["GET", "GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS", "PROPFIND", "REPORT", "QUERY", "M-SEARCH"])
        in_target = VISIBLE.replace("#", "")
        target = f"/g{text(in_target, 30)}" + rng.choice(["", f"?{text(in_target, 60)}"])
        has_body = method != "HEAD" and rng.random() < 0.6
        status = rng.choice([200, 200, 201, 204, 206, 301, 304, 400, 404, 418, 429, 500, 502, 503, 599])
        reply = Reply(f"{status} {text(string.ascii_letters, 10)}", fields(), size(), rng.choice(["length", "chunked", "close"]))
        yield Case(f"generated {number}", [client], method, target, fields(), size() if has_body else None,
                   has_body and client in STREAMING and rng.random() < 0.5, reply=reply)


def every_case(seed, count):
    return [*targets(), *request_headers(), *uploads(), *responses(), *upgrades(), *generated(seed, count)]
