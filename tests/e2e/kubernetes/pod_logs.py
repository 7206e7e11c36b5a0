"""The kubelet's endpoint for logs, through which `kubectl logs` and Helm read a pod's output."""

import contextlib
import ssl
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from kubernetes import client


@contextlib.contextmanager
def serving_logs(cluster, kubelet):
    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            _, _, _namespace, pod, _container = self.path.split("/")
            self.send_response(200)
            self.send_header("Content-Length", str(len(text := kubelet.logs(pod).encode())))
            self.end_headers()
            self.wfile.write(text)

    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(cluster.folder / "apiserver.crt", cluster.folder / "apiserver.key")
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.socket = tls.wrap_socket(server.socket, server_side=True)
        status = {
            "addresses": [{"type": "InternalIP", "address": "127.0.0.1"}],
            "daemonEndpoints": {"kubeletEndpoint": {"Port": server.server_port}},
        }
        for node in kubelet.nodes:
            client.CoreV1Api(cluster.connect()).patch_node_status(node, {"status": status})
        threading.Thread(target=server.serve_forever).start()
        try:
            yield
        finally:
            server.shutdown()
