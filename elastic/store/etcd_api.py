"""The methods and messages of etcd's gRPC API that the store uses.

etcd's client libraries contain generated code, which refuses to load with an older protobuf or
grpcio than it was generated with. Vendors' containers pin both, so the messages are built at run
time instead. protobuf skips the fields of a response that are not listed here.
"""

from __future__ import annotations

from typing import Any, Final, NamedTuple

from google.protobuf import descriptor_pb2, message_factory

Fields = dict[str, Any]
"""The fields of a message by name. A nested message is another such dictionary."""

COMPARE_CREATE: Final = 1
"""The `target` with which a comparison looks at the revision that created its key."""
EVENT_DELETE: Final = 1
"""The `type` of an event that deleted its key."""

# Each field has its number in etcd's API, its type and its name.
MESSAGES: Final = {
    "ResponseHeader": {3: "int64 revision"},
    "KeyValue": {
        1: "bytes key",
        2: "int64 create_revision",
        3: "int64 mod_revision",
        5: "bytes value",
        6: "int64 lease",
    },
    "RangeRequest": {
        1: "bytes key",
        2: "bytes range_end",
        4: "int64 revision",
        8: "bool keys_only",
        9: "bool count_only",
    },
    "RangeResponse": {1: "ResponseHeader header", 2: "repeated KeyValue kvs"},
    "PutRequest": {1: "bytes key", 2: "bytes value", 3: "int64 lease"},
    "DeleteRangeRequest": {1: "bytes key"},
    "DeleteRangeResponse": {2: "int64 deleted"},
    "Compare": {2: "int32 target", 3: "bytes key", 5: "int64 create_revision"},
    "RequestOp": {
        1: "RangeRequest request_range",
        2: "PutRequest request_put",
        3: "DeleteRangeRequest request_delete_range",
    },
    "ResponseOp": {
        1: "RangeResponse response_range",
        3: "DeleteRangeResponse response_delete_range",
    },
    "TxnRequest": {
        1: "repeated Compare compare",
        2: "repeated RequestOp success",
        3: "repeated RequestOp failure",
    },
    "TxnResponse": {
        1: "ResponseHeader header",
        2: "bool succeeded",
        3: "repeated ResponseOp responses",
    },
    "WatchCreateRequest": {1: "bytes key", 2: "bytes range_end", 3: "int64 start_revision"},
    "WatchRequest": {1: "WatchCreateRequest create_request"},
    "Event": {1: "int32 type", 2: "KeyValue kv"},
    "WatchResponse": {
        3: "bool created",
        4: "bool canceled",
        5: "int64 compact_revision",
        11: "repeated Event events",
    },
    "LeaseGrantRequest": {1: "int64 TTL"},
    "LeaseGrantResponse": {1: "ResponseHeader header", 2: "int64 ID", 3: "int64 TTL"},
    "LeaseRevokeRequest": {1: "int64 ID"},
    "LeaseRevokeResponse": {1: "ResponseHeader header"},
    "LeaseKeepAliveRequest": {1: "int64 ID"},
    "LeaseKeepAliveResponse": {3: "int64 TTL"},
    "AuthenticateRequest": {1: "string name", 2: "string password"},
    "AuthenticateResponse": {2: "string token"},
}


class Method(NamedTuple):
    """A method of one of etcd's services."""

    service: str
    name: str
    is_stream: bool = False

    def on(self, channel: Any) -> Any:
        """Return gRPC's callable for a blocking or an asyncio channel. Its requests are Fields."""
        request = CLASSES[f"{self.name}Request"]
        response = CLASSES[f"{self.name}Response"]
        return (channel.stream_stream if self.is_stream else channel.unary_unary)(
            f"/etcdserverpb.{self.service}/{self.name}",
            request_serializer=lambda fields: request(**fields).SerializeToString(),
            response_deserializer=response.FromString,
        )


RANGE: Final = Method("KV", "Range")
TXN: Final = Method("KV", "Txn")
WATCH: Final = Method("Watch", "Watch", is_stream=True)
LEASE_GRANT: Final = Method("Lease", "LeaseGrant")
LEASE_REVOKE: Final = Method("Lease", "LeaseRevoke")
LEASE_KEEP_ALIVE: Final = Method("Lease", "LeaseKeepAlive", is_stream=True)
AUTHENTICATE: Final = Method("Auth", "Authenticate")


def under(prefix: str) -> Fields:
    """Return the fields that select all keys that begin with `prefix`."""
    if not (key := prefix.encode()):
        return {"key": b"\0", "range_end": b"\0"}
    # UTF-8 has no byte 255, so the last byte always has a successor.
    return {"key": key, "range_end": key[:-1] + bytes([key[-1] + 1])}


def _build_classes() -> dict[str, Any]:
    # Unlike proto3, proto2 also sends a field that was set to 0, such as a compared revision.
    file = descriptor_pb2.FileDescriptorProto(name="etcd.proto", syntax="proto2")
    for name, fields in MESSAGES.items():
        described = file.message_type.add(name=name)
        for number, declaration in fields.items():
            *repeated, kind, field = declaration.split()
            described.field.add(
                name=field,
                number=number,
                label="LABEL_REPEATED" if repeated else "LABEL_OPTIONAL",
                type="TYPE_MESSAGE" if kind in MESSAGES else f"TYPE_{kind.upper()}",
                type_name=f".{kind}" if kind in MESSAGES else None,
            )
    return dict(message_factory.GetMessages([file]))


CLASSES: Final = _build_classes()
