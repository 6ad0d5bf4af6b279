# The generators' versions are pinned in go.mod.
version: v2
inputs:
  - directory: ../../proto
    paths: [../../proto/dray/api]
managed:
  enabled: true
  override:
    - file_option: go_package
      value: dray/api/v1;apiv1
clean: true
plugins:
  - local: [go, tool, protoc-gen-go]
    out: api
    opt: module=dray/api
  - local: [go, tool, protoc-gen-go-grpc]
    out: api
    opt: module=dray/api
