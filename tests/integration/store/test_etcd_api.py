"""Our declarations of etcd's API, compared with the code that is generated from etcd's own."""

import pytest
from etcd3aio import prefix_range_end
from etcd3aio._protobuf import kv_pb2, rpc_pb2
from google.protobuf.descriptor import FieldDescriptor

from everstep.elastic.store import etcd_api


def on_the_wire(field):
    kind = FieldDescriptor.TYPE_INT32 if field.enum_type else field.type
    return field.number, kind, field.is_repeated, field.message_type and field.message_type.name


@pytest.mark.parametrize("name", etcd_api.MESSAGES)
def test_fields_have_the_numbers_and_types_of_etcd(name):
    generated = (getattr(rpc_pb2, name, None) or getattr(kv_pb2, name)).DESCRIPTOR
    for field in etcd_api.CLASSES[name].DESCRIPTOR.fields:
        assert on_the_wire(field) == on_the_wire(generated.fields_by_name[field.name])


@pytest.mark.parametrize("prefix", ["", "/", "/jobs/a", "/é", "/\U0010ffff"])
def test_a_prefix_ends_where_another_client_ends_it(prefix):
    assert etcd_api.under(prefix)["range_end"] == prefix_range_end(prefix)
