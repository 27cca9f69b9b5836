// Reads one request per line as JSON, sends it with Node.js's own clients, and prints the response.
"use strict";

const { createHash } = require("node:crypto");
const { once } = require("node:events");
const fs = require("node:fs");
const http = require("node:http");
const http2 = require("node:http2");
const https = require("node:https");
const readline = require("node:readline");

const host = "shop.example";
const trust = { ca: fs.readFileSync("cert.pem"), servername: host };
const pairs = (flat) => flat.flatMap((name, at) => (at % 2 || name.startsWith(":") ? [] : [[name, flat[at + 1]]]));

async function digest(stream) {
  const hash = createHash("sha256");
  stream.on("data", (chunk) => hash.update(chunk));
  await once(stream, "end");
  return hash.digest("hex");
}

async function sendHttp1({ address, port, tls, method, path, headers, size, chunked }, body, signal) {
  const framing = size === null ? [] : chunked ? ["Transfer-Encoding", "chunked"] : ["Content-Length", `${size}`];
  const options = { host: address, port, method, path, signal, agent: new (tls ? https : http).Agent({ keepAlive: true }), maxHeaderSize: 1 << 20 };
  const request = (tls ? https : http).request({ ...options, ...trust, headers: ["Host", host, ...headers.flat(), ...framing] });
  const informational = [];
  request.on("information", (it) => informational.push(it.statusCode));
  // An upload can still fail after its response.
  request.on("error", () => {});
  request.useChunkedEncodingByDefault = chunked;
  request.end(body);
  try {
    const [response] = await once(request, "response");
    const found = { status: response.statusCode, headers: pairs(response.rawHeaders), body: await digest(response) };
    return { ...found, informational, trailers: pairs(response.rawTrailers) };
  } finally {
    options.agent.destroy();
  }
}

async function sendHttp2({ address, port, method, path, headers, size, chunked }, body, signal) {
  const session = http2.connect(`https://${address}:${port}`, { ...trust, maxHeaderListPairs: 2000 });
  // The stream gets the error too.
  session.on("error", () => {});
  const fields = { ":authority": host, ":method": method, ":path": path };
  for (const [name, value] of headers) (fields[name.toLowerCase()] ??= []).push(value);
  if (size !== null && !chunked) fields["content-length"] = size;
  const stream = session.request(fields, { endStream: size === null, signal });
  const found = { informational: [], trailers: [] };
  stream.on("headers", (it) => found.informational.push(it[":status"]));
  stream.on("trailers", (_, __, raw) => (found.trailers = pairs(raw)));
  stream.on("response", (it, _, raw) => Object.assign(found, { status: it[":status"], headers: pairs(raw) }));
  if (size !== null) stream.end(body);
  try {
    found.body = await digest(stream);
    return found.status ? found : { error: `reset with code ${stream.rstCode}` };
  } finally {
    stream.on("error", () => {});
    session.destroy();
  }
}

async function main() {
  for await (const line of readline.createInterface({ input: process.stdin })) {
    const request = JSON.parse(line);
    const send = request.http2 ? sendHttp2 : sendHttp1;
    const response = send(request, fs.readFileSync("upload"), AbortSignal.timeout(20_000));
    console.log(JSON.stringify(await response.catch((error) => ({ error: `${error}` }))));
  }
}

main();
