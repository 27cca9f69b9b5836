"""The gRPC server of the differential test, and the calls to it. Messages are plain bytes."""

import contextlib
import hashlib
import queue
import random
import threading
from concurrent.futures import ThreadPoolExecutor

import grpc

STREAMS_PER_CONNECTION = 10
TIMEOUT = 90


def start_server(port):
    resumed = threading.Semaphore(0)

    def echo(messages, context):
        given = [(key, value) for key, value in context.invocation_metadata() if key.startswith("case-")]
        if "case-paused" in dict(given):
            resumed.acquire(timeout=TIMEOUT)
        if "case-silent" not in dict(given):
            context.send_initial_metadata(given)
            yield from messages
        context.set_trailing_metadata(given)
        code = grpc.StatusCode[dict(given).get("case-status", "OK")]
        if code != grpc.StatusCode.OK:
            context.abort(code, "100% défaut\n")

    def resume(*_):
        resumed.release()
        return b""

    methods = {"Echo": grpc.stream_stream_rpc_method_handler(echo), "Resume": grpc.unary_unary_rpc_method_handler(resume)}
    server = grpc.server(ThreadPoolExecutor(64), [grpc.method_handlers_generic_handler("test.Test", methods)],
                         options=[("grpc.max_concurrent_streams", STREAMS_PER_CONNECTION)])
    server.add_insecure_port(f"0.0.0.0:{port}")
    server.start()
    return server


def outcome(channel, messages, metadata=(), method="Echo"):
    call = channel.stream_stream(f"/test.Test/{method}")(iter(messages), metadata=metadata, timeout=TIMEOUT)
    received = []
    with contextlib.suppress(grpc.RpcError):
        received.extend(call)

    def own(fields):
        # The order of different keys has no meaning.
        return sorted(((key, value) for key, value in fields or () if key.startswith("case-")), key=lambda it: it[0])

    return {"code": call.code().name, "details": call.details(), "sizes": [len(it) for it in received],
            "data": hashlib.sha256(b"".join(received)).hexdigest(), "headers": own(call.initial_metadata()), "trailers": own(call.trailing_metadata())}


def beside_full_connections(connect):
    """Calls while other clients together hold more open streams than one connection may have."""
    with contextlib.ExitStack() as stack:
        for _ in range(3):
            echo = stack.enter_context(connect()).stream_stream("/test.Test/Echo")
            for _ in range(STREAMS_PER_CONNECTION // 2):
                outbox = queue.Queue()
                stack.callback(outbox.put, None)
                outbox.put(b"open")
                call = echo(iter(outbox.get, None), timeout=TIMEOUT)
                stack.callback(call.cancel)
                try:
                    next(call)
                except grpc.RpcError:
                    return {"code": call.code().name}
        return outcome(stack.enter_context(connect()), [b"one more"])


def to_a_paused_reader(connect):
    """Sends many small messages, of which the server reads none before the 4,000th has left, or 3 s have passed."""
    sent = threading.Event()

    def messages():
        for number in range(5000):
            if number == 4000:
                sent.set()
            yield b"m" * 45

    with connect() as channel, connect() as other, ThreadPoolExecutor(1) as pool:
        result = pool.submit(outcome, channel, messages(), [("case-paused", "1")])
        sent.wait(3)
        resumption = outcome(other, [b""], method="Resume")["code"]
        return {**result.result(), "resumption": resumption}


def observe(connect, seed):
    """Returns the outcome of every call by its name. `connect` opens a channel with a connection of its own."""
    rng = random.Random(seed)
    found = {"the stream limit": beside_full_connections(connect), "a paused reader": to_a_paused_reader(connect)}
    # The server counts the cancelled calls of one round against its limit in the next.
    found |= {f"after cancellations {number}": beside_full_connections(connect) for number in range(10)}
    with connect() as channel:
        found["an unknown method"] = outcome(channel, [], method="Missing")
        found["only trailers"] = outcome(channel, [], [("case-silent", "1"), ("case-status", "NOT_FOUND")])
        for number in range(30):
            messages = [rng.randbytes(rng.choice([0, 1, 100, 16_384, 300_000])) for _ in range(rng.randrange(6))]
            metadata = [("case-status", rng.choice(["OK", "OK", "ABORTED", "UNAVAILABLE", "UNAUTHENTICATED"])), ("case-data-bin", rng.randbytes(50))]
            metadata += [(f"case-a_{rng.randrange(3)}.b", str(rng.random())) for _ in range(rng.randrange(8))]
            found[f"generated {number}"] = outcome(channel, messages, metadata)
    return found
