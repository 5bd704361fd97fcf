"""A UDP proxy on loopback that delays each datagram."""

import collections
import contextlib
import select
import socket
import threading
import time


@contextlib.contextmanager
def delayed(address, seconds):
    """Yields an address that leads to this one, with a delay in each direction."""
    host, port = address.split(":")
    front, ended = _bind(), threading.Event()
    thread = threading.Thread(target=_forward, args=[front, (host, int(port)), seconds, ended])
    thread.start()
    try:
        yield f"127.0.0.1:{front.getsockname()[1]}"
    finally:
        ended.set()
        thread.join()


def _bind():
    bound = socket.socket(type=socket.SOCK_DGRAM)
    bound.bind(("127.0.0.1", 0))
    return bound


def _forward(front, node, seconds, ended):
    # Each client has its own socket towards the node.
    backs, clients, due = {}, {}, collections.deque()
    while not ended.is_set():
        pause = max(0, due[0][0] - time.monotonic()) if due else 0.05
        for ready in select.select([front, *clients], [], [], pause)[0]:
            data, source = ready.recvfrom(65536)
            if ready is front and source not in backs:
                backs[source] = _bind()
                clients[backs[source]] = source
            route = (backs[source], node) if ready is front else (front, clients[ready])
            due.append((time.monotonic() + seconds, data, *route))
        while due and due[0][0] <= time.monotonic():
            _, data, sender, receiver = due.popleft()
            sender.sendto(data, receiver)
    for opened in [front, *clients]:
        opened.close()
