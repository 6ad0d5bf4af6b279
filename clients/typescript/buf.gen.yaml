# The generator's version is pinned in package.json.
version: v2
inputs:
  - directory: ../../proto
    paths: [../../proto/dray/api]
clean: true
plugins:
  - local: protoc-gen-ts_proto
    out: src/gen
    strategy: all
    opt:
      - outputServices=nice-grpc
      - outputServices=generic-definitions
      - forceLong=bigint # times in nanoseconds do not fit in a number
      - importSuffix=.js
      - removeEnumPrefix=true
      - useExactTypes=false
