#!/bin/sh
# Regenerates *_pb2.py and *_pb2.pyi from the .proto files. grpcio-tools 1.74 generates code for
# protobuf 6.31 to 7. A newer release would raise the minimum version in pyproject.toml.
#
#   python -m venv /tmp/generate && /tmp/generate/bin/pip install grpcio-tools==1.74.0
#   PYTHON=/tmp/generate/bin/python scripts/regenerate-protobuf.sh
set -eu
cd "$(dirname "$0")/.."
exec "${PYTHON:-python}" -m grpc_tools.protoc -I. --python_out=. --pyi_out=. \
    kvtop/formats/*.proto kvtop/workload/rpc/*.proto
