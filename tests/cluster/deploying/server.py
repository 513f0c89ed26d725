"""The application that is deployed: ``server.py IP PORT`` responds with its port, over both HTTP/1.1 and gRPC.

It has no graceful shutdown, so only the drain keeps requests from failing.
"""

import contextlib
import os
import select
import socket
import sys
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import grpc

HTTP2_PREFACE = b"PRI"


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"  # callers keep their connections, as in production
    disable_nagle_algorithm = True

    def handle(self):
        with contextlib.suppress(ConnectionError):  # HAProxy's checks reset their connections
            if self.connection.recv(len(HTTP2_PREFACE), socket.MSG_PEEK | socket.MSG_WAITALL) == HTTP2_PREFACE:
                self.relay_to_grpc()
            else:
                super().handle()

    def relay_to_grpc(self):
        """An instance has one port for all callers, and grpcio cannot take over an accepted connection."""
        with socket.create_connection(("127.0.0.1", self.server.grpc_port)) as inner:
            peers = {inner: self.connection, self.connection: inner}
            while True:
                readable, _, _ = select.select(peers, [], [])
                for source in readable:
                    data = source.recv(65536)
                    if not data:
                        return
                    peers[source].sendall(data)

    def do_GET(self):
        self.send_response(200)
        self.send_header("content-length", str(len(self.server.body)))
        self.end_headers()
        self.wfile.write(self.server.body)

    def log_message(self, *_):
        pass


class Server(ThreadingHTTPServer):
    request_queue_size = 128
    timeout = 0.1

    def server_bind(self):
        # The base class would look up the name of the address.
        self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        self.socket.bind(self.server_address)


def main(ip, port):
    parent = os.getppid()
    body = port.encode()
    methods = {"Hello": grpc.unary_unary_rpc_method_handler(lambda *_: body)}
    grpc_server = grpc.server(ThreadPoolExecutor(2), [grpc.method_handlers_generic_handler("Orders", methods)])
    grpc_port = grpc_server.add_insecure_port("127.0.0.1:0")
    grpc_server.start()

    with Server((ip, int(port)), Handler) as server:
        server.body = body
        server.grpc_port = grpc_port
        while os.getppid() == parent:  # do not outlive an ``artemis run`` that was killed
            server.handle_request()


if __name__ == "__main__":
    main(*sys.argv[1:])
