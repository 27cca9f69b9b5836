"""What each row of the manual's table "Differences from a published port" allows."""

import re
from dataclasses import dataclass
from urllib.parse import quote

from harness import ADDRESSES, ROOT
from http_cases import Case

HOP_BY_HOP = {"connection", "keep-alive", "te", "transfer-encoding", "x-hop"}
FORWARDED = {"x-forwarded-for": ADDRESSES["h1"], "x-real-ip": ADDRESSES["h1"], "x-forwarded-host": "shop.example",
             "x-forwarded-port": "443", "x-forwarded-proto": "https"}


@dataclass
class Difference:
    """A part of an exchange, with its value through the published port and through the route. A missing part is None."""

    case: Case
    client: str
    part: str
    published: object
    routed: object

    def header(self, side="(?:request|response)"):
        found = re.fullmatch(f"{side} header (.*)", self.part)
        return found and found[1]

    def is_refusal(self, *statuses):
        return self.part == "status" and self.routed in statuses

    @property
    def is_http2(self):
        return self.client.endswith("http2")


def forwarding(it):
    name = it.header("request") or ""
    if name in FORWARDED:
        return it.routed == [FORWARDED[name]]
    return it.routed is None and re.fullmatch("x.forwarded.*|forwarded|x-original-url|proxy|proxy-authorization", name)


def connection_headers(it):
    if it.header() in ("connection", "transfer-encoding"):
        return it.routed in (None, ["close"], ["keep-alive"], ["upgrade"], ["chunked"])
    return it.header() in HOP_BY_HOP and it.routed is None


def framing(it):
    lengths = {"request": it.case.size, "response": it.case.reply.size}
    side = it.part.split()[0]
    if it.header() != "content-length":
        return False
    if it.routed is None:
        return it.published == ["0"] or it.case.reply.status.startswith("304")
    return it.routed == [str(lengths[side] or 0)]


def encoded_target(it):
    path, mark, query = it.case.target.partition("?")
    is_utf8 = it.case.target.encode("latin-1").decode(errors="ignore").encode() == it.case.target.encode("latin-1")

    def encode(text, refused):
        return "".join(quote(c, encoding="latin-1") if c in refused or not (c.isascii() or is_utf8) else c for c in text)

    return it.part == "request target" and it.routed == encode(path, "<>`") + mark + encode(query, '<>"')


def trailers(it):
    headers = dict(it.case.headers)
    if it.part == "request trailers":
        return not it.routed and "Trailer" not in headers
    return it.part == "response trailers" and not it.routed and not it.is_http2 and "TE" not in headers


def informational(it):
    return it.part == "informational" and it.routed == [status for status in it.published if status == 103 and it.is_http2]


def repaired(it):
    return it.case.name.startswith("repaired") and (it.header("response") or "").strip() == "x-a" and it.routed in (None, ["b"], ["b c"])


RULES = {
    "Forwarding headers": forwarding,
    "Connection headers": connection_headers,
    "Framing": framing,
    "Date": lambda it: it.header("response") == "date" and it.published is None,
    "Cookies": lambda it: it.header("request") == "cookie" and it.routed == ["; ".join(it.published)],
    "Header case": lambda it: it.part.endswith("spelling") and it.is_http2 and it.routed == sorted({name.lower() for name in it.published}),
    "Characters of the target": encoded_target,
    "Form of the target": lambda it: it.part == "request target" and it.routed == it.published.removeprefix("https://shop.example").split("#")[0],
    "Requests without a path": lambda it: it.is_refusal(400, 405) and not it.case.target.startswith("/"),
    "Expect": lambda it: it.header("request") == "expect" and it.routed is None,
    "Informational responses": informational,
    "Trailers": trailers,
    "Upgrades to HTTP": lambda it: it.case.name == "upgrade to h2c" and it.is_refusal(200),
    "Ambiguous framing": lambda it: it.case.name.startswith("ambiguous") and it.is_refusal(400, 501, 502),
    "Invalid request headers": lambda it: it.case.name.startswith("invalid") and it.is_refusal(400),
    "Invalid response headers": repaired,
    "Limits": lambda it: (it.case.name, it.part, it.routed) in [("over max-body", "status", 413), ("too many request headers", "status", 431)],
}


def documented():
    """Returns the table's rows by name, each with whether it says that nginx also differs from a published port."""
    section = (ROOT / "docs/reference/routes.md").read_text().split("## Differences from a published port\n")[1].split("\n## ")[0]
    rows = [[cell.strip() for cell in line.strip("|").split("|")] for line in section.splitlines() if line.startswith("|")][2:]
    assert all(reason for _, _, reason, _ in rows), "a row has no reason"
    return {name.strip("`"): {"yes": True, "no": False, "partly": False}[in_nginx] for name, _, _, in_nginx in rows}
