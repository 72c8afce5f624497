# Generates the console's client of the admin service.
version: v2
inputs:
  - proto_file: ../node/proto/admin.proto
plugins:
  - local: protoc-gen-es
    out: generated
    opt: target=ts
