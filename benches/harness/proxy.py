"""A TCP proxy on 127.0.0.1 that lengthens every round trip: proxy.py LISTENING_FD SERVER_PORT MILLISECONDS

It holds back only the server's answers. Neither side can tell this from half the delay in each direction, and it
needs half the timers. Its buffers have no limit, because Kafka's clients limit their requests in flight.
When standard input is closed, it prints the mean delay that it really added, and its CPU use.
"""

import select
import socket
import sys
import time
from collections import deque


class End:
    """One of the two sockets of a proxied connection."""

    peer: End

    def __init__(self, stream: socket.socket, is_server: bool) -> None:
        stream.setblocking(False)
        stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.stream, self.is_server, self.unsent = stream, is_server, bytearray()


class Proxy:
    def __init__(self, listener: socket.socket, server_port: int, delay: float) -> None:
        self.listener, self.server_port, self.delay = listener, server_port, delay
        self.poller = select.epoll()
        self.ends: dict[int, End] = {}
        # The time of arrival, the receiver and the data. The delay is constant, so the first entry is due first.
        self.held: deque[tuple[float, End, bytes]] = deque()
        self.answers, self.total_delay = 0, 0.0

    def run(self) -> None:
        self.poller.register(self.listener, select.EPOLLIN)
        self.poller.register(sys.stdin, select.EPOLLIN)
        while True:
            timeout = self.release()
            # epoll rounds its timeout up to whole milliseconds, and select does not.
            if timeout is not None and not select.select([self.poller], [], [], timeout)[0]:
                continue
            for number, events in self.poller.poll(None if timeout is None else 0):
                if end := self.ends.get(number):
                    if events & select.EPOLLOUT:
                        self.send(end, b"")
                    if events & ~select.EPOLLOUT:
                        self.receive(end)
                elif number == self.listener.fileno():
                    self.accept()
                elif number == sys.stdin.fileno():
                    return

    def release(self) -> float | None:
        """Sends the answers that are due, and returns the time until the next one."""
        while self.held:
            age = time.monotonic() - self.held[0][0]
            if age < self.delay:
                return self.delay - age
            _, client, data = self.held.popleft()
            self.send(client, data)
            self.answers += 1
            self.total_delay += age
        return None

    def accept(self) -> None:
        client = End(self.listener.accept()[0], is_server=False)
        server = End(socket.create_connection(("127.0.0.1", self.server_port)), is_server=True)
        client.peer, server.peer = server, client
        for end in client, server:
            self.ends[end.stream.fileno()] = end
            self.poller.register(end.stream, select.EPOLLIN)

    def receive(self, end: End) -> None:
        try:
            data = end.stream.recv(1 << 16)
        except BlockingIOError:
            return
        except OSError:
            data = b""
        if not data:
            self.close(end)
        elif end.is_server:
            self.held.append((time.monotonic(), end.peer, data))
        else:
            self.send(end.peer, data)

    def send(self, end: End, data: bytes) -> None:
        was_full = bool(end.unsent)
        end.unsent += data
        try:
            del end.unsent[:end.stream.send(end.unsent)]
        except BlockingIOError:
            pass
        except OSError:
            return self.close(end)
        if bool(end.unsent) != was_full:
            self.poller.modify(end.stream, select.EPOLLIN | (select.EPOLLOUT if end.unsent else 0))

    def close(self, end: End) -> None:
        for stream in end.stream, end.peer.stream:
            self.ends.pop(stream.fileno(), None)
            stream.close()


def main() -> None:
    proxy = Proxy(socket.socket(fileno=int(sys.argv[1])), int(sys.argv[2]), float(sys.argv[3]) / 1000)
    begun = time.monotonic()
    proxy.run()
    added, cores = proxy.total_delay / max(proxy.answers, 1), time.process_time() / (time.monotonic() - begun)
    print(f"{'':20} the proxy added {added * 1000:.2f} ms on average, and used {cores:.2f} cores")


if __name__ == "__main__":
    main()
