# Generates the API client in src/gen from the public API.
version: v2
clean: true
inputs:
  - directory: ../../proto
    paths: [../../proto/gantry/api]
  - directory: proto
plugins:
  - local: protoc-gen-es
    out: src/gen
    opt: target=ts
