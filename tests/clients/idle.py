"""Opens idle connections to a lab's swarmd, and holds them until standard input ends.

Usage: idle.py ADDRESS PORT COUNT tls|http|CERTIFICATE_DIRECTORY
Prints how many it has opened.
"""

import asyncio
import contextlib
import resource
import socket
import ssl
import sys

OPEN_WITHIN = 90
# More than the pool holds, so that it ends up full of the most expensive kind.
EXPENSIVE = 300


async def handshake(sock, context, finish):
    """Sends a ClientHello and, if `finish`, the rest of the handshake."""
    loop = asyncio.get_running_loop()
    incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
    tls = context.wrap_bio(incoming, outgoing)
    done = False
    while not done:
        with contextlib.suppress(ssl.SSLWantReadError):
            tls.do_handshake()
            done = True
        await loop.sock_sendall(sock, outgoing.read())
        if done or not finish:
            return
        received = await loop.sock_recv(sock, 1 << 16)
        if not received:
            return
        incoming.write(received)


async def main(address, port, count, protocol):
    loop = asyncio.get_running_loop()
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    context.set_alpn_protocols(["h2", "http/1.1"])
    authenticates = protocol.startswith("/")
    if authenticates:
        context.load_cert_chain(f"{protocol}/cert.pem", f"{protocol}/key.pem")
    opened = []

    async def connect(left):
        sock = socket.socket()
        sock.setblocking(False)
        # The server may close it at any point.
        with contextlib.suppress(ConnectionResetError, BrokenPipeError):
            await loop.sock_connect(sock, (address, port))
            if authenticates or (protocol == "tls" and left < 2 * EXPENSIVE):
                await handshake(sock, context, authenticates or left < EXPENSIVE)
            elif left % 2:
                half = b"GET /hea" if protocol == "http" else b"\x16\x03\x01\x02\x00\x01"
                await loop.sock_sendall(sock, half)
        opened.append(sock)

    async def worker(remaining):
        for left in remaining:
            await connect(left)
            await asyncio.sleep(0.02)

    remaining = reversed(range(count))
    workers = [asyncio.create_task(worker(remaining)) for _ in range(50)]
    await asyncio.wait(workers, timeout=OPEN_WITHIN)
    print(len(opened), flush=True)
    sys.stdin.read()


if __name__ == "__main__":
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    asyncio.run(main(sys.argv[1], int(sys.argv[2]), int(sys.argv[3]), sys.argv[4]))
