# Which files, variables and profiles make up a project, and `config`.

x-one: &one {services: {web: *idle}}
x-tagged: &tagged {services: {web: {image: "web:${A:-none}-${B:-none}"}}}
x-profiled: &profiled
  services:
    web: {image: web}
    debug: {image: debug, profiles: [debug], depends_on: [web]}
    seed: {image: seed, profiles: [tools, data]}

project-name-precedence:
  quick: true
  compose: {name: file, services: {web: *idle}}
  files: {named.env: COMPOSE_PROJECT_NAME=dotenv}
  steps:
    - compose config | grep ^name
    - compose --env-file named.env config | grep ^name
    - COMPOSE_PROJECT_NAME=shell compose --env-file named.env config | grep ^name
    - COMPOSE_PROJECT_NAME=shell compose -pflag config | grep ^name

project-name-is-normalized-or-refused:
  files: {_My App.v2/compose.yaml: {services: {web: {image: "${COMPOSE_PROJECT_NAME}"}}}}
  steps:
    - cd _My* && compose config --images
    - cd _My* && compose -p Upper config -q

env-files-precedence:
  compose: *tagged
  files: {.env: "A=dot\nB=dot", one.env: A=one, two.env: "B=${A}2\nA=two"}
  steps:
    - A=shell compose config --images
    - compose --env-file one.env config --images
    - COMPOSE_ENV_FILES=one.env,two.env compose config --images
    - compose --env-file missing.env config -q

env-files-stay-unresolved:
  compose: {services: {web: {image: a, env_file: [one.env, missing.env], environment: [B=inline, C]}}}
  files: {.env: C=dot, one.env: "A=one\nB=one"}
  steps:
    - compose -p shop config --no-env-resolution --format json | sed "s,$PWD/,,g" | $PYTHON -m json.tool --sort-keys --compact

env-file-syntax:
  compose: *one
  files:
    .env: |
      export V_A=plain # comment
      V_B='$V_A # kept'
      V_C="${V_A}\"quoted"
      V_D: colon
      V_E=${V_UNSET:-${V_A:+nested}}
      V_F=
  steps:
    - compose config --environment | grep ^V_ | sort

container-environment-precedence:
  compose:
    services:
      web:
        <<: *idle
        env_file: [one.env, two.env, {path: missing.env, required: false}]
        environment: [V_A=inline, V_D, V_E, V_UNSET, V_F]
  files: {.env: "V_D=dot\nV_HIDDEN=dot", one.env: "V_A=1\nV_B=1\nV_C=$V_D\nV_F=1", two.env: V_B=2}
  steps:
    - V_B=shell V_E=shell compose up --wait
    - compose exec web env | grep ^V_ | sort

required-variable-fails:
  compose: {services: {web: {image: "web:${TAG:?choose one}"}}}
  steps:
    - {do: compose config -q, stderr: choose one}
    - compose config --no-interpolate | grep image

override-file-applies-only-by-default:
  files:
    docker-compose.yml: {services: {web: {image: base}}}
    docker-compose.override.yml: {services: {web: {image: override}}}
  steps:
    - compose config --images
    - compose -f docker-compose.yml config --images

later-files-merge-reset-and-override:
  compose: {services: {web: {image: a, ports: ["81:81"], dns: [10.0.0.1], cap_add: [KILL], command: [a]}}}
  files: {more.yaml: "services: {web: {ports: !reset [], dns: !override [10.0.0.2], cap_add: [CHOWN], command: [b]}}"}
  steps:
    - compose -p shop -f compose.yaml -f more.yaml config --format json | $PYTHON -m json.tool --sort-keys --compact

compose-file-variable:
  files:
    .env: "COMPOSE_FILE=deploy/a.yaml;b.yaml\nCOMPOSE_PATH_SEPARATOR=;\nA=here"
    deploy/.env: "A=there\nB=there"
    deploy/a.yaml: *tagged
    b.yaml: {services: {db: {image: "${COMPOSE_PROJECT_NAME}"}}}
  steps:
    - compose config --images | sort
    - compose -f deploy/a.yaml config --images

file-in-a-parent-directory:
  compose: *tagged
  files: {.env: "A=top\nB=top", src/.env: A=below, src/deep/file: ""}
  steps:
    - cd src/deep && compose config --images
    - cd src && compose config --images

project-directory-has-name-and-env-file:
  compose: *tagged
  files: {.env: B=here, other/.env: A=other}
  steps:
    - compose -f compose.yaml --project-directory other config | grep -E '^name|image'
    - compose --project-directory other config | grep -E '^name|image'

file-from-standard-input:
  files: {app.yaml: {services: {web: {<<: *idle, environment: [A]}}}, .env: A=dot}
  steps:
    - cat app.yaml | compose -f - up --wait >&2
    - compose -f - exec web sh -c 'echo $A' <app.yaml
    - cat app.yaml | compose -f - down >&2

include-has-its-own-variables:
  compose: {include: [part/compose.yaml], services: {front: {image: "front:${B:-none}", depends_on: [web]}}}
  files: {.env: A=top, part/.env: "A=part\nB=part", part/compose.yaml: *tagged}
  steps:
    - compose config --images | sort

extends-resolves-paths-in-the-other-file:
  compose: {services: {web: {extends: {file: base/common.yaml, service: app}, environment: {V_B: own}}}}
  files:
    base/common.yaml: {services: {app: {image: app, env_file: app.env, environment: {V_B: base}}}}
    base/app.env: V_A=base
  steps:
    - compose config | grep V_

profiles-by-flag-and-variable:
  compose: *profiled
  files: {.env: "COMPOSE_PROFILES=debug, other"}
  steps:
    - compose config --services | sort
    - compose --profile data config --services | sort
    - COMPOSE_PROFILES= compose config --services
    - compose --profile '*' config --services | sort
    - compose config --profiles

dependency-in-an-inactive-profile:
  compose:
    services:
      web: {image: web, depends_on: {db: {condition: service_started, required: "${REQUIRED}"}}}
      db: {image: db, profiles: [db]}
  steps:
    - REQUIRED=true compose config -q
    - REQUIRED=false compose config --services

config-of-named-services:
  compose: *profiled
  steps:
    - compose config --images debug | sort
    - compose config other
    - compose config --hash '*' | sed -E 's/[0-9a-f]{64}/HASH/'

config-lists-used-resources:
  compose:
    services: {web: {image: web, volumes: ["data:/data"], networks: [front]}}
    volumes: {data: {}, spare: {}}
    networks: {front: {}, back: {}}
  steps:
    - compose config --volumes; compose config --networks
    - compose --all-resources config --volumes | sort

config-output-loads-again:
  compose: {services: {web: {image: web, environment: {PRICE: $$5}}}}
  steps:
    - compose config -o merged.yaml
    - compose -f merged.yaml config | grep PRICE

own-variables-and-extensions-cause-no-warning:
  files:
    .env: "COMPOSE_TAG=1\nCOMPOSE_MENU=false"
    compose.yaml: |
      x-port: &port "80"
      services: {web: {image: "web:${COMPOSE_TAG}", expose: [*port], x-ray: true}}
  steps:
    - compose config --images 2>&1

file-choices-that-would-replace-containers:
  compose: *tagged
  files:
    .env: A=dot
    both/compose.yaml: *one
    both/compose.override.yaml: {services: {web: {image: yaml}}}
    both/compose.override.yml: {services: {web: {image: yml}}}
  steps:
    - COMPOSE_DISABLE_ENV_FILE=1 compose config --images
    - cd both && compose config --images
    - "echo 'services: {}' | compose -f both/compose.yaml -f - config | grep ^name"
    - ln -s both current && cd current && compose config | grep ^name

compatibility-changes-the-separator:
  compose: {services: {web: {<<: *idle, deploy: {placement: {constraints: [node.hostname == host1]}}}}}
  steps:
    - do: COMPOSE_COMPATIBILITY=1 compose up --wait >&2; docker exec ${PROJECT}_web_1 true
      differs: {names-keep-their-hyphens: [exit]}
