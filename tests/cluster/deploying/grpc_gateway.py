"""``grpc_gateway.py PORT`` makes one gRPC call for each ``GET /TARGET``, and returns the response.

It is a process of its own because grpcio reads its xDS bootstrap only once.
"""

import sys
from functools import cache
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import grpc

channel = cache(grpc.insecure_channel)


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        try:
            body = channel(self.path.removeprefix("/")).unary_unary("/Orders/Hello")(b"", timeout=30)
        except grpc.RpcError as error:
            self.send_error(502, error.code().name)
            return
        self.send_response(200)
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


if __name__ == "__main__":
    ThreadingHTTPServer(("127.0.0.1", int(sys.argv[1])), Handler).serve_forever()
