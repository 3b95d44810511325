#!/bin/sh
# Regenerates *_pb2.py and *_pb2.pyi from the .proto files. The generated code needs at least
# the protobuf of grpcio-tools, so keep the minimum version in pyproject.toml in step.
#
#   .venv/bin/pip install --editable '.[dev]'
#   PYTHON=.venv/bin/python scripts/regenerate-protobuf.sh
set -eu
cd "$(dirname "$0")/.."
exec "${PYTHON:-python}" -m grpc_tools.protoc -I. --python_out=. --pyi_out=. \
    kvtop/formats/*.proto kvtop/workload/rpc/*.proto
