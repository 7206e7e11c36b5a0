"""Offers a node's emulated GPUs to its kubelet as nvidia.com/gpu.

It runs in the node's folder, and follows gpus.json there. A container with a GPU gets the variables
that turn on the emulator.
"""

import json
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc

SOCKETS = "unix:///var/lib/kubelet/device-plugins"
POLL_SECONDS = 1


def read_gpus():
    return json.loads(Path("gpus.json").read_text())


def field(number, value):
    """Encode a text or a message of under 16 KiB as a field of a protobuf message."""
    data = value.encode() if isinstance(value, str) else value
    size = [len(data)] if len(data) < 128 else [len(data) & 127 | 128, len(data) >> 7]
    return bytes([number << 3 | 2, *size]) + data


def pair(first, second):
    """Encode a device and its health, or a variable and its value."""
    return field(1, first) + field(2, second)


def list_and_watch(_request, context):
    sent = None
    while context.is_active():
        health = read_gpus()["health"]
        if health != sent:
            yield b"".join(field(1, pair(f"gpu{index}", it)) for index, it in enumerate(health))
            sent = health
        time.sleep(POLL_SECONDS)


def allocate(request, _context):
    variables = read_gpus()["variables"] | {"EMULATED_GPUS": str(request.count(b"gpu"))}
    return field(1, b"".join(field(1, pair(*each)) for each in variables.items()))


def main():
    methods = {
        "GetDevicePluginOptions": grpc.unary_unary_rpc_method_handler(lambda *_: b""),
        "ListAndWatch": grpc.unary_stream_rpc_method_handler(list_and_watch),
        "Allocate": grpc.unary_unary_rpc_method_handler(allocate),
    }
    service = grpc.method_handlers_generic_handler("v1beta1.DevicePlugin", methods)
    server = grpc.server(ThreadPoolExecutor(4), [service])
    server.add_insecure_port(f"{SOCKETS}/gpu.sock")
    server.start()
    kubelet = grpc.insecure_channel(f"{SOCKETS}/kubelet.sock")
    request = field(1, "v1beta1") + field(2, "gpu.sock") + field(3, "nvidia.com/gpu")
    kubelet.unary_unary("/v1beta1.Registration/Register")(request, wait_for_ready=True)
    server.wait_for_termination()


if __name__ == "__main__":
    main()
