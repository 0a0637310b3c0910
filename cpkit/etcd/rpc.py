"""Import etcd3 with gRPC stubs for current etcd versions.

The stubs in etcd3 0.12.0 need a protobuf release from 2019, and lack learners, HashKV and downgrades. etcd3 only uses
them through the module `etcd3.etcdrpc`, so cpkit installs its own under that name before etcd3 is first imported.
"""

import os
import sys
from collections.abc import Callable
from types import ModuleType, SimpleNamespace

# gRPC reads these variables on import. By default it logs every failed handshake to stderr, although the caller
# receives the same failure as an error.
os.environ.setdefault("GRPC_VERBOSITY", "NONE")
# Before 1.80, gRPC polls a connection only during a call or at this interval. With the default, a restarted member
# would appear to be down for 20 s.
os.environ.setdefault("GRPC_CLIENT_CHANNEL_BACKUP_POLL_INTERVAL_MS", "100")

import grpc
from google.protobuf.descriptor_pb2 import FileDescriptorProto, ServiceDescriptorProto

from cpkit.etcd import etcd_pb2


def _stub_of(service: ServiceDescriptorProto) -> Callable[[grpc.Channel], SimpleNamespace]:
    """Build the equivalent of a grpcio-tools stub: an object with one callable per method."""

    def stub(channel: grpc.Channel) -> SimpleNamespace:
        calls = SimpleNamespace()
        for method in service.method:
            kind = "_".join(
                "stream" if streaming else "unary" for streaming in (method.client_streaming, method.server_streaming)
            )
            request, reply = (
                getattr(etcd_pb2, name.rpartition(".")[2]) for name in (method.input_type, method.output_type)
            )
            call = getattr(channel, kind)(
                f"/{etcd_pb2.DESCRIPTOR.package}.{service.name}/{method.name}",
                request_serializer=request.SerializeToString,
                response_deserializer=reply.FromString,
            )
            setattr(calls, method.name, call)
        return calls

    return stub


services = FileDescriptorProto.FromString(etcd_pb2.DESCRIPTOR.serialized_pb).service
stubs = {f"{service.name}Stub": _stub_of(service) for service in services}
etcdrpc = ModuleType("etcd3.etcdrpc")
vars(etcdrpc).update({**vars(etcd_pb2), **stubs, "__name__": "etcd3.etcdrpc"})
sys.modules["etcd3.etcdrpc"] = etcdrpc

from etcd3.client import Etcd3Client  # noqa: E402

__all__ = ["Client", "etcdrpc"]


class Client(Etcd3Client):  # type: ignore[misc]
    """An etcd3 client that takes certificates as bytes instead of file names."""

    def _get_secure_creds(self, ca_cert: bytes, cert_key: bytes, cert_cert: bytes) -> grpc.ChannelCredentials:
        return grpc.ssl_channel_credentials(ca_cert, cert_key, cert_cert)
